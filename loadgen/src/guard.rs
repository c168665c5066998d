//! Refuses a run that would change what it was not asked to, before its first write.
//!
//! The workloads write only keys with loadgen's own names, or those of a trace. Two effects reach further: a
//! compaction discards the history of all keys, and a Kubernetes API server takes the objects for its pods.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use distribkv_client::wire::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message as _;
use tokio::time::{sleep, timeout};

use crate::args::Settings;
use crate::kubernetes::objects::object_of;
use crate::protocol::control::{self, ControlError};
use crate::run::RunError;
use crate::workload::keys::KEY_BYTES;

/// The first key, and the ends of the ranges that loadgen's objects and numbered keys fill. If another
/// program has a key outside of these ranges, one is the first after a start.
const STARTS: [&[u8]; 3] = [b"\0", b"/registry/pods/ns-ff0", b"key-001"];
/// The keys that are read from each start.
const SAMPLE_KEYS_MAX: i64 = 100;
/// The attempts of each read, which go to the endpoints in turn.
const ATTEMPTS_MAX: usize = 10;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);
/// The least time for a read. etcd counts all keys from its start on.
const READ_TIME_MIN: Duration = Duration::from_secs(60);

/// Fails if the run names the keyspace `etcd`, and an endpoint belongs to another one.
pub async fn check_endpoints(settings: &Settings) -> Result<(), RunError> {
    if !settings.security.names_default_keyspace() {
        return Ok(());
    }
    for address in &settings.endpoints {
        let dialled = control::limited(control::dial(address, &settings.security, &settings.login)).await;
        if let Err(ControlError::Unreachable(error)) = dialled
            && error.kind() == ErrorKind::NotFound
        {
            return Err(RunError::Refused(format!("{address}: {error}")));
        }
    }
    Ok(())
}

/// Fails if the run needs a keyspace for itself, and another program has keys there.
pub async fn check_keys(settings: &Settings) -> Result<(), RunError> {
    let harm = match (&settings.kubernetes, settings.compact) {
        (Some(_), _) => "--workload kubernetes writes pods, and compacts the history of all keys",
        (None, Some(_)) => "--compact discards the history of all keys",
        (None, None) => return Ok(()),
    };
    for start in STARTS {
        let keys = first_keys(settings, start).await;
        let keys =
            keys.map_err(|error| RunError::Activity(format!("{harm}, and cannot read them first: {error}")))?;
        if let Some(key) = keys.iter().find(|key| !is_own(key)) {
            return Err(RunError::Refused(format!(
                "{harm}, but the key \"{}\" is not from loadgen. Use an empty server, or a new keyspace with \
                 --keyspace. Nothing was changed",
                key.escape_ascii()
            )));
        }
    }
    Ok(())
}

fn is_own(key: &[u8]) -> bool {
    let is_numbered = key.strip_prefix(b"key-").is_some_and(|number| number.iter().all(u8::is_ascii_digit));
    (is_numbered && key.len() == KEY_BYTES) || object_of(key).is_some()
}

async fn first_keys(settings: &Settings, start: &'static [u8]) -> Result<Vec<Bytes>, ControlError> {
    let mut attempts = 0;
    loop {
        let address = &settings.endpoints[attempts % settings.endpoints.len()];
        attempts += 1;
        match read_keys(settings, address, start).await {
            Err(_) if attempts < ATTEMPTS_MAX => sleep(ATTEMPT_PAUSE).await,
            keys => return keys,
        }
    }
}

async fn read_keys(
    settings: &Settings,
    address: &str,
    start: &'static [u8],
) -> Result<Vec<Bytes>, ControlError> {
    let mut session = control::limited(control::dial(address, &settings.security, &settings.login)).await?;
    let (key, range_end) = (start.into(), "\0".into());
    let request =
        RangeRequest { key, range_end, limit: SAMPLE_KEYS_MAX, keys_only: true, ..Default::default() };
    let call = control::call(&mut session, "/etcdserverpb.KV/Range", control::framed(&request));
    let answer = timeout(settings.timeout.max(READ_TIME_MIN), call).await;
    let answer = answer.map_err(|late| ControlError::Unreachable(late.into()))??;
    let response =
        RangeResponse::decode(&answer[..]).map_err(|error| ControlError::Unreachable(error.into()))?;
    Ok(response.kvs.into_iter().map(|kv| kv.key).collect())
}
