//! Makes the calls on its standard input through one Rust Clerk. `../worker.py` defines the lines.

use std::collections::BTreeMap;
use std::env::var;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribkv_client::tls::TlsArgs;
use distribkv_client::wire::v1::{
    Condition, DeleteRequest, KeyValue, Operation, TxnRequest, TxnResponse, operation_result,
};
use distribkv_client::{Clerk, Credentials, Error, ErrorKind, Lock, LockError, Options, Security, States};
use tokio::time::error::Elapsed;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const MANY_KEYS: usize = 1100;

/// The locks by their key and token, until they are released.
static LOCKS: Mutex<BTreeMap<String, Arc<Lock>>> = Mutex::new(BTreeMap::new());
/// Their guards, which remain.
static GUARDS: Mutex<BTreeMap<String, Condition>> = Mutex::new(BTreeMap::new());
/// The iterators by their name, between two calls.
static ITERATORS: Mutex<BTreeMap<String, States>> = Mutex::new(BTreeMap::new());

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt().with_env_filter("distribkv::client=debug").with_writer(std::io::stderr).init();
    let clerk = connect()?;
    let shared = clerk.clone();
    tokio::task::spawn_blocking(move || start_calls(&shared)).await??;
    clerk.close().await;
    Ok(())
}

fn connect() -> Result<Clerk, Failure> {
    let mut options = Options::default();
    options.policy.session_ttl = Duration::from_secs(var("CLERK_SESSION_TTL")?.parse()?);
    #[cfg(debug_assertions)]
    if var("CLERK_RESENDS_UNDER_NEW_ID").is_ok() {
        options.policy.planted_bug = Some(distribkv_client::PlantedBug::ResendWithNewSequence);
    }
    let mut security = Security::default();
    if var("CLERK_CA").is_ok() {
        let path = |name| var(name).ok().map(Into::into);
        let tls = TlsArgs { cacert: path("CLERK_CA"), cert: path("CLERK_CERT"), key: path("CLERK_KEY") };
        security = security.with_tls(tls.load(None)?);
    }
    if let Ok(user) = var("CLERK_USER") {
        security = security.with_credentials(Credentials::new(user, var("CLERK_PASSWORD")?));
    }
    Ok(Clerk::connect_secure(var("CLERK_ENDPOINTS")?.split(','), options, security)?)
}

fn start_calls(clerk: &Clerk) -> Result<(), Failure> {
    for line in std::io::stdin().lines() {
        let words: Vec<String> = line?.split(' ').map(String::from).collect();
        let [id, timeout, operation, key, value] = words.try_into().map_err(|_| "expected five words")?;
        let clerk = clerk.clone();
        let timeout = Duration::from_secs_f64(timeout.parse()?);
        tokio::spawn(async move {
            let outcome = if operation == "cancelled_append" {
                let append = tokio::time::timeout(timeout, call(&clerk, "append", key, value));
                append.await.unwrap_or_else(|elapsed| Err(elapsed.into()))
            } else if operation == "wait" || operation == "next_state" {
                wait(&clerk, &operation, key, value).await
            } else {
                call(&clerk.with_timeout(timeout), &operation, key, value).await
            };
            match outcome {
                Ok(result) => println!("{id} ok {result}"),
                Err(error) => println!("{id} {} {:?}", outcome_of(&error), error.to_string()),
            }
        });
    }
    Ok(())
}

async fn call(clerk: &Clerk, operation: &str, key: String, value: String) -> Result<String, Failure> {
    Ok(match operation {
        "append" => clerk.append(key, value).await?.version.to_string(),
        "increment" => clerk.increment(key, 1).await?.value.to_string(),
        "put" => clerk.put(key, value).await?.version.to_string(),
        "put_with_ttl" => clerk.put_with_ttl(key, value, Duration::from_secs(1)).await?.version.to_string(),
        "get" => text_of(clerk.get(key).await?.kv),
        "delete" => {
            let request = DeleteRequest { key: key.into(), return_previous: true, ..Default::default() };
            text_of(clerk.delete_with(request).await?.previous)
        }
        "txn" => {
            let request = TxnRequest::when([Condition::exists(&*key)])
                .then([Operation::append(&*key, &*value)])
                .otherwise([Operation::put(key, value)]);
            version_of(&clerk.txn(request).await?)?
        }
        "ping" => clerk.ping().await.map(|()| String::new())?,
        "put_many" | "get_many" => call_many(clerk, operation, &key, value.parse()?).await?,
        "lock" => {
            let lock = clerk.lock(&*key, Duration::from_secs(value.parse()?)).await?;
            let token = lock.token();
            GUARDS.lock().expect("not poisoned").insert(format!("{key}{token}"), lock.guard());
            LOCKS.lock().expect("not poisoned").insert(format!("{key}{token}"), Arc::new(lock));
            token.to_string()
        }
        _ => as_holder(clerk, operation, &key, &value).await?,
    })
}

async fn wait(clerk: &Clerk, operation: &str, key: String, value: String) -> Result<String, Failure> {
    let state = if operation == "wait" {
        let (revision, text) = value.split_once(':').ok_or("expected a state")?;
        let mod_revision = revision.parse()?;
        let known = KeyValue { mod_revision, value: text.to_owned().into(), ..Default::default() };
        clerk.wait_for_change(key, (mod_revision != 0).then_some(&known)).await?.kv
    } else {
        let stored = ITERATORS.lock().expect("not poisoned").remove(&value);
        let mut states = stored.unwrap_or_else(|| clerk.states(key));
        let state = states.next().await?;
        ITERATORS.lock().expect("not poisoned").insert(value, states);
        state
    };
    let mod_revision = state.as_ref().map_or(0, |kv| kv.mod_revision);
    Ok(format!("{mod_revision}:{}", text_of(state)))
}

async fn call_many(clerk: &Clerk, operation: &str, prefix: &str, size: usize) -> Result<String, Failure> {
    let keys = (0..MANY_KEYS).map(|n| format!("{prefix}{n}"));
    let mut numbers = Vec::new();
    if operation == "put_many" {
        let values = (0..MANY_KEYS).map(|n| format!("{n:0size$}"));
        for result in clerk.put_many(keys.zip(values)).await {
            numbers.push(result?.version.to_string());
        }
    } else {
        for result in clerk.get_many(keys).await {
            numbers.push(text_of(result?.kv).parse::<u64>()?.to_string());
        }
    }
    Ok(numbers.join(","))
}

async fn as_holder(clerk: &Clerk, operation: &str, key: &str, mark: &str) -> Result<String, Failure> {
    let (token, _) = mark.split_once('/').ok_or("expected a token")?;
    let name = format!("{key}{token}");
    let lock = || Arc::clone(&LOCKS.lock().expect("not poisoned")[&name]);
    let write = [Operation::append(format!("{key}/log"), mark)];
    match operation {
        "locked_append" => return version_of(&lock().txn(TxnRequest::when([]).then(write)).await?),
        "guarded_append" => {
            let guard = GUARDS.lock().expect("not poisoned")[&name].clone();
            return version_of(&clerk.txn(TxnRequest::when([guard]).then(write)).await?);
        }
        "wait_lost" => lock().lost().await,
        "unlock" => {
            let lock = LOCKS.lock().expect("not poisoned").remove(&name);
            lock.and_then(Arc::into_inner).ok_or("the lock is in use")?.release().await?;
        }
        _ => panic!("unknown operation {operation}"),
    }
    Ok(String::new())
}

fn text_of(kv: Option<KeyValue>) -> String {
    String::from_utf8_lossy(&kv.unwrap_or_default().value).into_owned()
}

/// The version after a Txn. Only a failed guard leaves it without a write.
fn version_of(txn: &TxnResponse) -> Result<String, Failure> {
    match txn.results.first().and_then(|it| it.result.as_ref()) {
        Some(operation_result::Result::Append(append)) => Ok(append.version.to_string()),
        Some(operation_result::Result::Put(put)) => Ok(put.version.to_string()),
        _ => Err(LockError::Lost.into()),
    }
}

fn outcome_of(failure: &Failure) -> &'static str {
    let error = match failure.downcast_ref() {
        Some(LockError::Lost) => return "lock_lost",
        Some(LockError::Call(error)) => Some(error),
        _ => failure.downcast_ref(),
    };
    match error.map(Error::kind) {
        Some(ErrorKind::OutcomeUnknown) => "outcome_unknown",
        Some(ErrorKind::Unavailable) => "unavailable",
        Some(ErrorKind::Unauthenticated) => "unauthenticated",
        None if failure.is::<Elapsed>() => "outcome_unknown",
        _ => "other",
    }
}
