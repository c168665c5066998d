//! Formats the results of `kvctl usage`. Names are the last column, because they may be long.

use std::time::Duration;

use distribkv_base::size::Size;
use distribkv_client::wire::etcdserverpb::StatusResponse;
use serde_json::{Value, json};

use super::sizes::{Sizes, Total};
use super::writes::{Traffic, Writes};
use crate::shared::escape::escape;
use crate::shared::json::put_bytes;
use crate::shared::table::Table;
use crate::shared::values::KeyspaceName;

pub struct SizeReport {
    pub keyspace: KeyspaceName,
    pub sizes: Sizes,
    pub revision: Option<i64>,
    pub status: Option<StatusResponse>,
}

impl SizeReport {
    pub fn text(&self) -> String {
        let Sizes { total, prefixes, keys } = &self.sizes;
        let name = self.keyspace.name();
        let at = self.revision.map(|revision| format!(" at revision {revision}")).unwrap_or_default();
        let mut text = format!("{name} keyspace{at}: {} keys, {}\n", total.keys, Size(total.bytes));
        if let Some(status) = &self.status {
            let in_use = Size(status.db_size_in_use.unsigned_abs());
            let stored = Size(status.db_size.unsigned_abs());
            text += &format!("with history: {in_use} in use, {stored} stored\n");
        }
        let share = |size: Total| format!("{:.1}%", size.bytes as f64 * 100.0 / total.bytes as f64);
        let rows = prefixes.rows().map(|(prefix, size)| {
            vec![Size(size.bytes).to_string(), share(size), size.keys.to_string(), cell(prefix)]
        });
        text += &section(&["SIZE", "SHARE", "KEYS", "PREFIX"], rows);
        if prefixes.omitted() > 0 {
            text += &format!("({} more; raise --limit to see them)\n", prefixes.omitted());
        }
        let rows = keys.rows().map(|(key, size)| vec![Size(size.bytes).to_string(), cell(key)]);
        text + &section(&["SIZE", "LARGEST KEYS"], rows)
    }

    pub fn json(&self) -> Value {
        let Sizes { total, prefixes, keys } = &self.sizes;
        let prefix_rows = prefixes
            .rows()
            .map(|(prefix, size)| named("prefix", prefix, json!({"keys": size.keys, "bytes": size.bytes})));
        let key_rows = keys.rows().map(|(key, size)| named("key", key, json!({"bytes": size.bytes})));
        json!({
            "keyspace": self.keyspace.name(), "revision": self.revision,
            "keys": total.keys, "bytes": total.bytes,
            "db_size": self.status.as_ref().map(|status| status.db_size),
            "db_size_in_use": self.status.as_ref().map(|status| status.db_size_in_use),
            "prefixes": Value::from_iter(prefix_rows), "omitted_prefixes": prefixes.omitted(),
            "largest_keys": Value::from_iter(key_rows),
        })
    }
}

/// A key in the last column, where a final space would be invisible.
fn cell(key: &[u8]) -> String {
    key.strip_suffix(b" ").map_or_else(|| escape(key), |rest| escape(rest) + r"\x20")
}

pub struct WriteReport {
    pub writes: Writes,
    pub elapsed: Duration,
}

impl WriteReport {
    pub fn text(&self) -> String {
        let Writes { total: Traffic { puts, deletes, bytes }, prefixes, keys, undercount_max } = &self.writes;
        let seconds = self.elapsed.as_secs_f64();
        let mut text = format!("last {seconds:.1}s: {puts} puts, {deletes} deletes, {}\n", Size(*bytes));
        if *undercount_max > 0 {
            text += &format!("too many keys to count exactly: a row may lack {undercount_max} writes\n");
        }
        for (title, rows) in [("PREFIX", prefixes), ("KEY", keys)] {
            let rows = rows.iter().map(|(name, traffic)| {
                let rate = format!("{:.1}", traffic.writes() as f64 / seconds);
                let Traffic { puts, deletes, bytes } = *traffic;
                vec![rate, puts.to_string(), deletes.to_string(), Size(bytes).to_string(), cell(name)]
            });
            text += &section(&["WRITES/S", "PUTS", "DELETES", "SIZE", title], rows);
        }
        text + "\n"
    }

    pub fn json(&self) -> Value {
        let Writes { total, prefixes, keys, undercount_max } = &self.writes;
        let counts = |it: &Traffic| json!({"puts": it.puts, "deletes": it.deletes, "bytes": it.bytes});
        let mut object = counts(total);
        object["seconds"] = self.elapsed.as_secs_f64().into();
        object["undercount_max"] = (*undercount_max).into();
        object["prefixes"] = prefixes.iter().map(|(name, it)| named("prefix", name, counts(it))).collect();
        object["busiest_keys"] = keys.iter().map(|(name, it)| named("key", name, counts(it))).collect();
        object
    }
}

/// A table after an empty line, or nothing if it has no rows.
fn section(titles: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut rows = rows.peekable();
    if rows.peek().is_none() {
        return String::new();
    }
    let mut table = Table::new(titles);
    for row in rows {
        table.row(row);
    }
    format!("\n{}", table.render())
}

fn named(field: &str, name: &[u8], mut row: Value) -> Value {
    if let Some(object) = row.as_object_mut() {
        put_bytes(object, field, name);
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_printed_with_their_rate_and_error() {
        let total = Traffic { puts: 4, deletes: 1, bytes: 2048 };
        let writes = Writes { total, prefixes: vec![], keys: vec![(vec![255], total)], undercount_max: 3 };
        let expected = r"last 2.0s: 4 puts, 1 deletes, 2 KiB
too many keys to count exactly: a row may lack 3 writes

WRITES/S  PUTS  DELETES  SIZE   KEY
2.5       4     1        2 KiB  \xff

";
        assert_eq!(WriteReport { writes, elapsed: Duration::from_secs(2) }.text(), expected);
    }

    #[test]
    fn a_key_may_exceed_the_largest_width_of_a_format() {
        let key = "k".repeat(70_000);
        assert_eq!(section(&["KEY"], [vec![key.clone()]].into_iter()), format!("\nKEY\n{key}\n"));
    }
}
