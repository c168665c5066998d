//! Runs benchmarks that need a disk, in a temporary directory and on the executor of a core.

use std::path::Path;
use std::process::ExitCode;

use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use tempfile::TempDir;

/// Creates a temporary directory in `dir`, and `dir` if it is missing. Dropping the result removes the
/// temporary directory.
pub fn temp_dir(dir: &Path) -> TempDir {
    std::fs::create_dir_all(dir).expect("the directory can be created");
    tempfile::tempdir_in(dir).expect("a temporary directory can be created in it")
}

/// Runs a task on an executor, and returns a failure if the task cannot be started or panics.
pub fn run_on_executor<F>(name: &str, make_task: impl FnOnce() -> F + Send + 'static) -> ExitCode
where
    F: Future<Output = ()> + 'static,
{
    let options = ExecutorOptions::new(name, CorePlacement::Anywhere);
    match start_executor(options, make_task).map(|thread| thread.join()) {
        Ok(Some(())) => return ExitCode::SUCCESS,
        Ok(None) => eprintln!("the benchmark panicked"),
        Err(error) => eprintln!("{error}"),
    }
    ExitCode::FAILURE
}
