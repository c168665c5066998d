//! Makes the calls on its standard input through one Rust Clerk. `../worker.py` defines the lines.

use std::env::var;
use std::time::Duration;

use distribkv_client::tls::TlsArgs;
use distribkv_client::{Clerk, Credentials, Error, ErrorKind, Options, Security};

type Failure = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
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
    if let Ok(user) = var("CLERK_USER") {
        let path = |name| var(name).ok().map(Into::into);
        let tls = TlsArgs { cacert: path("CLERK_CA"), cert: path("CLERK_CERT"), key: path("CLERK_KEY") };
        let credentials = Credentials::new(user, var("CLERK_PASSWORD")?);
        security = security.with_tls(tls.load(None)?).with_credentials(credentials);
    }
    Ok(Clerk::connect_secure(var("CLERK_ENDPOINTS")?.split(','), options, security)?)
}

fn start_calls(clerk: &Clerk) -> Result<(), Failure> {
    for line in std::io::stdin().lines() {
        let words: Vec<String> = line?.split(' ').map(String::from).collect();
        let [id, timeout, operation, key, value] = words.try_into().map_err(|_| "expected five words")?;
        let clerk = clerk.with_timeout(Duration::from_secs(timeout.parse()?));
        tokio::spawn(async move {
            match call(&clerk, &operation, key, value).await {
                Ok(result) => println!("{id} ok {result}"),
                Err(error) => println!("{id} {} {:?}", outcome_of(&error), error.to_string()),
            }
        });
    }
    Ok(())
}

async fn call(clerk: &Clerk, operation: &str, key: String, value: String) -> Result<String, Error> {
    Ok(match operation {
        "append" => clerk.append(key, value).await?.version.to_string(),
        "increment" => clerk.increment(key, 1).await?.value.to_string(),
        "put" => clerk.put(key, value).await?.version.to_string(),
        "put_with_ttl" => clerk.put_with_ttl(key, value, Duration::from_secs(1)).await?.version.to_string(),
        "get" => String::from_utf8_lossy(&clerk.get(key).await?.kv.unwrap_or_default().value).into_owned(),
        _ => panic!("unknown operation {operation}"),
    })
}

fn outcome_of(error: &Error) -> &'static str {
    match error.kind() {
        ErrorKind::OutcomeUnknown => "outcome_unknown",
        ErrorKind::Unavailable => "unavailable",
        ErrorKind::Unauthenticated => "unauthenticated",
        _ => "other",
    }
}
