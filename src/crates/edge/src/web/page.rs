//! The status page: one constant document, whose script polls `status.json`.
//!
//! The script inserts data only as text nodes. The Content-Security-Policy admits this script and this style
//! sheet by their hashes, and requests to the same node, but nothing else.

use std::sync::LazyLock;

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv_client::wire::v1::ArchiverStatus;
use distribkv_cluster::members::{Catalog, Keyspace};
use distribkv_env::metrics::{Problem, Readings};
use serde_json::{Value, json};

use super::placement::Placed;
use super::response::{Code, Response};
use crate::keyspace::Identity;
use crate::scope::source::NodeView;

const HTML: &str = include_str!("page/page.html");
const STYLE: &str = include_str!("page/page.css");
/// The files share one scope. Each uses only those before it.
const SCRIPT: &str = concat!(
    "'use strict';\n",
    include_str!("page/numbers.js"),
    include_str!("page/rates.js"),
    include_str!("page/elements.js"),
    include_str!("page/placement.js"),
    include_str!("page/health.js"),
    include_str!("page/keyspaces.js"),
    include_str!("page/created.js"),
    include_str!("page/archivers.js"),
    include_str!("page/tiles.js"),
    include_str!("page/nodes.js"),
    include_str!("page/calls.js"),
    include_str!("page/groups.js"),
    include_str!("page/poll.js"),
);

static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| BASE64_STANDARD.encode(digest(&SHA256, text.as_bytes()));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE),
    )
});

/// The answer to `/`.
pub(super) fn document() -> Response {
    let body = HTML.replace("/* page.css */", STYLE).replace("/* page.js */", SCRIPT);
    Response { code: Code::Ok, content_type: "text/html; charset=utf-8", policy: &POLICY, body }
}

/// The created keyspaces, as this node sees them.
pub(super) fn keyspaces(catalog: &Catalog, readings: &Readings) -> Vec<Value> {
    let describe = |keyspace: &Keyspace| {
        let mut object = json!(readings.keyspaces.get(&keyspace.name).cloned().unwrap_or_default());
        (object["name"], object["state"]) = (json!(keyspace.name), json!(keyspace.state_name()));
        object
    };
    catalog.keyspaces().all().iter().map(describe).collect()
}

fn archiver(status: &ArchiverStatus) -> Value {
    let ages: Value = status.points.iter().map(|it| (it.keyspace.as_str(), it.age_ms)).collect();
    json!({
        "url": status.url, "keyspace": status.keyspace, "stopped": status.stopped,
        "report_age_ms": status.report_age_ms, "restorable_age_ms": ages,
    })
}

/// The answer to `/status.json`.
pub(super) fn data(
    identity: Identity,
    nodes: &[NodeView],
    keyspaces: Vec<Value>,
    archivers: &[ArchiverStatus],
    placed: Option<&Placed>,
) -> Response {
    let Identity { cluster, node, shards } = identity;
    let cluster = format!("{:016x}", cluster.0);
    let with_problems = |node: &NodeView| {
        let count = |problem: Problem| node.summary.as_ref().map_or(0, |it| problem.count_in(&it.totals));
        let mut object = json!(node);
        let problems = Problem::ALL.into_iter().filter(|problem| count(*problem) > 0);
        object["problems"] = problems.map(|it| json!({ "name": it.name(), "count": count(it) })).collect();
        object
    };
    let nodes: Vec<_> = nodes.iter().map(with_problems).collect();
    let mut data = json!({ "cluster": cluster, "node": node.0, "shards": shards, "nodes": nodes });
    data["keyspaces"] = keyspaces.into();
    data["archivers"] = archivers.iter().map(archiver).collect();
    data["placement"] = placed.map(Placed::to_json).into();
    Response::json(Code::Ok, &data)
}
