//! Removes from answers the parts in which two correct servers may differ.

use std::time::Duration;

use serde_json::{Value, json};

use super::call::Call;
use crate::processes::WAIT_MAX;

/// Removes the ids and the term of the header, the remaining time of a lease, and the order of sets.
pub fn answer(mut answer: Value) -> Value {
    if let Some(part) = answer.get_mut("range_response") {
        *part = self::answer(part.take());
    }
    if let Some(Value::Object(header)) = answer.get_mut("header") {
        for name in ["cluster_id", "member_id", "raft_term"] {
            if header.remove(name).is_none() {
                header.insert(name.to_owned(), "missing".into());
            }
        }
    }
    if let (Some(remaining), Some(granted)) = (answer["TTL"].as_i64(), answer["grantedTTL"].as_i64())
        && (1..=granted).contains(&remaining)
    {
        answer["TTL"] = "*".into();
    }
    for name in ["keys", "leases"] {
        if let Some(Value::Array(set)) = answer.get_mut(name) {
            set.sort_by_cached_key(Value::to_string);
        }
    }
    answer
}

/// Removes the leases from the answer to a Range with `keys_only`, also within a Txn.
///
/// etcd 3.7 reads such keys from its index, which has no leases, unless it sorts them by value. distribKV
/// returns the leases.
pub fn leases_of_keys_only(request: &Value, answer: &mut Value) {
    if request["keys_only"] == true && request["sort_target"] != "VALUE" {
        for kv in items(answer, "kvs").filter_map(Value::as_object_mut) {
            kv.remove("lease");
        }
    }
    let branch = &request[if answer["succeeded"] == true { "success" } else { "failure" }];
    for (index, response) in items(answer, "responses").enumerate() {
        for kind in ["range", "txn"] {
            if let Some(answer) = response.get_mut(format!("response_{kind}")) {
                leases_of_keys_only(&branch[index][format!("request_{kind}")], answer);
            }
        }
    }
}

fn items<'a>(message: &'a mut Value, field: &str) -> std::slice::IterMut<'a, Value> {
    message.get_mut(field).and_then(Value::as_array_mut).map(|items| items.iter_mut()).unwrap_or_default()
}

/// Replaces the values of these fields by `"*"`, at any depth.
pub fn mask(value: &mut Value, names: &[String]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| mask(item, names)),
        Value::Object(fields) => {
            for (name, field) in fields {
                if names.contains(name) { *field = "*".into() } else { mask(field, names) }
            }
        }
        _ => {}
    }
}

/// Receives and normalizes the next answer.
///
/// A server may put any number of revisions into a watch response, so each revision becomes an answer of its
/// own. A revision that the server splits without `fragment` becomes two answers, which is a difference.
pub async fn receive(call: &mut Call, timeout: Duration) -> Option<Vec<Value>> {
    let mut response = call.receive(timeout).await?;
    let Some(mut events) = response["events"].as_array().cloned() else {
        return Some(vec![answer(response)]);
    };
    let is_fragmented = response["fragment"] == true;
    while response["fragment"] == true {
        response = call.receive(WAIT_MAX).await.expect("the next fragment");
        events.extend_from_slice(response["events"].as_array().expect("a fragment has events"));
    }
    let revision_of = |event: &Value| event["kv"]["mod_revision"].as_i64();
    let revisions = events.chunk_by(|one, next| revision_of(one) == revision_of(next)).map(|events| {
        assert!(revision_of(&events[0]) <= response["header"]["revision"].as_i64(), "{response}");
        let mut answer = json!({"watch_id": watch_id(&response), "events": events});
        if is_fragmented {
            answer["fragmented"] = true.into();
        }
        answer
    });
    Some(revisions.collect())
}

pub fn watch_id(answer: &Value) -> i64 {
    answer["watch_id"].as_i64().unwrap_or(0)
}

/// Orders the keys of a Range that are equal in the sorted field, because etcd's sort is not stable. The
/// limit may cut the last group of such keys anywhere, so only the sorted field remains of them.
pub fn ties(answer: &mut Value, field: &str) {
    let is_cut = answer["more"] == true;
    let Some(Value::Array(kvs)) = answer.get_mut("kvs") else { return };
    let mut groups = kvs.chunk_by_mut(|one, next| one[field] == next[field]);
    if is_cut && let Some(last) = groups.next_back() {
        last.iter_mut().for_each(|kv| *kv = kv[field].clone());
    }
    groups.for_each(|group| group.sort_by_cached_key(|kv| kv["key"].to_string()));
}
