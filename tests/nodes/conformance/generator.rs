//! Random requests for the differential test, valid and invalid.
//!
//! It avoids the requests that etcd 3.7.4 handles wrongly:
//! - With a sort target, a limit and no sort order, etcd applies the limit before it sorts.
//! - A negative revision means the newest one in a Range, but may count as compacted in a Txn.
//! - The check for duplicate keys in a Txn misses a deletion whose range has no end, and a deletion in a
//!   nested Txn of a key that an earlier nested Txn puts.

use serde_json::{Value, json};

/// A key is a group and a suffix. A group has at most six keys, and etcd sorts that many stably.
const GROUPS: [&str; 12] =
    ["\0", "a", "b", "c/", "d/pods/", "d/services/", "e\0", "e\u{1}", "f\u{ff}", "g", "h", "\u{ff}"];
const SUFFIXES: [&str; 6] = ["", "\0", "\0\u{ff}", "1", "10", "2"];
/// Follows all suffixes.
const GROUP_END: &str = "3";
const NESTING_MAX: u32 = 3;

pub struct Generator {
    random: u64,
    /// The newest revision of the store.
    pub revision: i64,
    /// The revision of the last compaction.
    pub compacted: i64,
}

/// A request with the name of its method.
pub struct Operation {
    pub method: &'static str,
    pub request: Value,
    /// The field by which the answer is sorted, if the order of equal ones is unspecified.
    pub unstable_sort: Option<&'static str>,
}

impl Operation {
    pub fn new(method: &'static str, request: Value) -> Self {
        Self { method, request, unstable_sort: None }
    }
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self { random: seed, revision: 1, compacted: 0 }
    }

    /// A number from `low` to `high`, inclusive.
    pub fn between(&mut self, low: i64, high: i64) -> i64 {
        self.random = xxhash_rust::xxh64::xxh64(&self.random.to_le_bytes(), 0);
        low + (self.random % (high - low + 1) as u64) as i64
    }

    pub fn percent(&mut self, chance: i64) -> bool {
        self.between(0, 99) < chance
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.between(0, choices.len() as i64 - 1) as usize]
    }

    /// Any operation but a compaction or a watch.
    pub fn operation(&mut self) -> Operation {
        let (method, request) = match self.between(0, 99) {
            0..30 => ("Put", self.put()),
            30..52 => ("Range", self.range()),
            52..57 => return self.sorted_range(),
            57..61 => ("DeleteRange", self.delete()),
            61..89 => ("Txn", self.txn(0, true)),
            89..93 => {
                let ttl = self.pick(&[100_000, 200_000, 9_000_000_000_i64, 9_000_000_001]);
                ("LeaseGrant", json!({"ID": self.lease(), "TTL": ttl}))
            }
            93..94 => ("LeaseRevoke", json!({"ID": self.lease()})),
            94..98 => ("LeaseTimeToLive", json!({"ID": self.lease(), "keys": self.percent(80)})),
            98..99 => ("LeaseKeepAlive", json!({"ID": self.lease()})),
            _ => ("LeaseLeases", json!({})),
        };
        Operation::new(method, request)
    }

    pub fn compaction(&mut self) -> Value {
        json!({"revision": self.any_revision().max(1), "physical": self.percent(10)})
    }

    /// A `WatchCreateRequest` without an id. Its range contains its key, unless the range is empty.
    pub fn watch(&mut self) -> Value {
        let mut request = self.span();
        request["prev_kv"] = self.percent(50).into();
        if self.percent(70) {
            request["start_revision"] = self.any_revision().into();
        }
        if self.percent(25) {
            request["filters"] = json!([self.pick(&["NOPUT", "NODELETE"])]);
        }
        request
    }

    /// A key; rarely the empty one, which is invalid.
    fn key(&mut self) -> String {
        if self.between(0, 299) == 0 {
            String::new()
        } else {
            [self.pick(&GROUPS), self.pick(&SUFFIXES)].concat()
        }
    }

    fn value(&mut self) -> String {
        match self.between(0, 9) {
            0..4 => self.pick(&["", "\0", "v", "w", "\u{ff}"]).to_owned(),
            4..8 => format!("v{}", self.between(0, 999_999)),
            _ => format!("<{} bytes>", self.between(200, 6000)),
        }
    }

    fn lease(&mut self) -> i64 {
        self.pick(&[1, 2, 255, 256, -3, i64::MAX])
    }

    /// Mostly a readable revision, otherwise one near the limits of the history.
    fn any_revision(&mut self) -> i64 {
        match self.between(0, 9) {
            0 => self.compacted + self.between(-2, 1),
            1 => self.revision + self.between(-2, 1),
            _ => self.between(self.compacted, self.revision),
        }
    }

    fn recent_revision(&mut self) -> i64 {
        self.revision - self.between(0, 80)
    }

    fn group(&mut self) -> Value {
        let group = self.pick(&GROUPS);
        json!({"key": group, "range_end": format!("{group}{GROUP_END}")})
    }

    /// One key or a group.
    fn narrow_span(&mut self) -> Value {
        if self.percent(75) { json!({"key": self.key()}) } else { self.group() }
    }

    /// Any range, also an open or inverted one.
    fn span(&mut self) -> Value {
        match self.between(0, 9) {
            0..5 => self.narrow_span(),
            5..8 => json!({"key": self.key(), "range_end": self.key().max("\0".into())}),
            8 => json!({"key": self.key(), "range_end": "\0"}),
            _ => json!({"key": "\0", "range_end": "\0"}),
        }
    }

    fn put(&mut self) -> Value {
        let (ignore_value, ignore_lease) = (self.percent(5), self.percent(5));
        let value = if ignore_value && self.percent(90) { String::new() } else { self.value() };
        let lease = if self.percent(20) { self.lease() } else { 0 };
        json!({"key": self.key(), "value": value, "lease": lease, "prev_kv": self.percent(40),
               "ignore_value": ignore_value, "ignore_lease": ignore_lease})
    }

    fn delete(&mut self) -> Value {
        let mut request = if self.percent(25) { self.span() } else { self.narrow_span() };
        request["prev_kv"] = self.percent(50).into();
        request
    }

    /// A Range whose answer has only one correct order.
    fn range(&mut self) -> Value {
        let is_sorted = self.percent(25);
        let mut request = if is_sorted { self.group() } else { self.span() };
        self.add_range_options(&mut request);
        request["keys_only"] = self.percent(30).into();
        request["count_only"] = self.percent(10).into();
        request["sort_order"] = self.pick(&["NONE", "NONE", "ASCEND", "DESCEND"]).into();
        if is_sorted && (request["sort_order"] != "NONE" || request["limit"].is_null()) {
            request["sort_target"] = self.pick(&["VERSION", "CREATE", "MOD", "VALUE"]).into();
        }
        request
    }

    /// A Range of many keys that is sorted by another field than the key.
    fn sorted_range(&mut self) -> Operation {
        let targets = [
            ("VERSION", "version"),
            ("CREATE", "create_revision"),
            ("MOD", "mod_revision"),
            ("VALUE", "value"),
        ];
        let (target, field) = self.pick(&targets);
        let order = self.pick(&["ASCEND", "DESCEND"]);
        let mut request =
            json!({"key": self.key(), "range_end": "\0", "sort_target": target, "sort_order": order});
        self.add_range_options(&mut request);
        Operation { method: "Range", request, unstable_sort: Some(field) }
    }

    fn add_range_options(&mut self, request: &mut Value) {
        request["serializable"] = self.percent(15).into();
        if self.percent(45) {
            request["limit"] = self.pick(&[-1, 1, 1, 2, 3, 6, 20]).into();
        }
        if self.percent(35) {
            request["revision"] = self.any_revision().max(0).into();
        }
        for filter in ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"] {
            if self.percent(8) {
                request[filter] = self.recent_revision().into();
            }
        }
    }

    fn compare(&mut self) -> Value {
        let mut compare = if self.percent(20) { self.span() } else { self.narrow_span() };
        let revision = if self.percent(30) { 0 } else { self.recent_revision() };
        let (target, field, operand) = match self.between(0, 4) {
            0 => ("VERSION", "version", json!(self.between(-1, 4))),
            1 => ("CREATE", "create_revision", json!(revision)),
            2 => ("MOD", "mod_revision", json!(revision)),
            3 => ("VALUE", "value", json!(self.value())),
            _ => ("LEASE", "lease", json!(self.lease())),
        };
        compare["result"] = self.pick(&["EQUAL", "NOT_EQUAL", "LESS", "GREATER"]).into();
        compare["target"] = target.into();
        if self.percent(90) {
            compare[field] = operand;
        }
        compare
    }

    fn txn(&mut self, depth: u32, may_delete: bool) -> Value {
        let count = if self.between(0, 299) == 0 { self.between(122, 130) } else { self.between(0, 2) };
        let compares: Vec<Value> = (0..count).map(|_| self.compare()).collect();
        let (success, failure) = (self.branch(depth, may_delete), self.branch(depth, may_delete));
        json!({"compare": compares, "success": success, "failure": failure})
    }

    fn branch(&mut self, depth: u32, may_delete: bool) -> Vec<Value> {
        let mut nested_may_delete = may_delete;
        let operations = (0..self.between(0, 4)).map(|_| match self.between(0, 499) {
            0 => json!({}),
            1..200 => json!({"request_put": self.put()}),
            200..260 if may_delete => {
                let mut request = self.delete();
                if request["range_end"] == "\0" {
                    request["range_end"] = "c".into();
                }
                json!({"request_delete_range": request})
            }
            260..330 if depth < NESTING_MAX => {
                json!({"request_txn": self.txn(depth + 1, std::mem::take(&mut nested_may_delete))})
            }
            _ => json!({"request_range": self.range()}),
        });
        operations.collect()
    }
}
