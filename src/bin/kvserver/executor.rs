//! Runs one task that needs an executor, for a caller that has none.

use std::sync::mpsc;

use distribkv::host::exit::Exit;
use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv_env::ring::RingEnv;

/// Blocks until the task has ended on a thread of this name.
pub fn run<T: Send + 'static>(
    name: &str,
    task: impl AsyncFnOnce(&RingEnv) -> Result<T, Exit> + Send + 'static,
) -> Result<T, Exit> {
    let (sender, outcome) = mpsc::channel();
    let thread = start_executor(ExecutorOptions::new(name, CorePlacement::Anywhere), move || async move {
        let result = match RingEnv::new() {
            Ok(env) => task(&env).await,
            Err(source) => Err(Exit::Io { what: "starting an executor".into(), source }),
        };
        // `Exit` is not `Send`. The caller waits for the result.
        _ = sender.send(result.map_err(|exit| (exit.code(), exit.to_string())));
    });
    let _thread = thread.map_err(Exit::Executor)?;
    let gone = |_| Exit::Message { code: 1, text: "the executor ended without a result".into() };
    outcome.recv().map_err(gone)?.map_err(|(code, text)| Exit::Message { code, text })
}
