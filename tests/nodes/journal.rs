//! Lines that go to systemd's journal start with their priority. `tests/guest` reads a real journal.

use std::process::Command;

use crate::processes::kvctl::Kvctl;
use crate::processes::{Cluster, Process};

/// The same command with both outputs in the pipe of its standard output. systemd's variable names that pipe,
/// or the stream of an ancestor whose output was redirected.
fn under_systemd(command: &Command, is_journal: bool) -> Command {
    let stream = if is_journal { "/proc/$$/fd/2" } else { "/dev/null" };
    let script = format!(r#"exec 2>&1; JOURNAL_STREAM=$(stat -L -c %d:%i {stream}) exec "$@""#);
    let mut wrapped = Command::new("sh");
    wrapped.args(["-c", &script, "sh"]).arg(command.get_program()).args(command.get_args());
    wrapped
}

#[tokio::test]
async fn a_node_gives_its_lines_priorities_only_in_the_journal() {
    let cluster = Cluster::with_small_files(1, "[cluster]\nlease_reads = true\n", &[]);
    let node = Process::start(under_systemd(&cluster.command(1), true));
    assert!(node.wait_for_line("lease_reads is on").await.starts_with("<4>"));
    assert!(node.wait_for_line("ready to serve").await.starts_with("<6>"));
    assert!(node.wait_for_line("kvserver ready").await.starts_with("<6>kvserver ready"));

    for (is_journal, start) in [(true, "<3>kvserver: "), (false, "kvserver: ")] {
        let exit = Process::run(under_systemd(&cluster.command(1), is_journal)).await;
        assert_eq!(exit.code, Some(10), "{}", exit.output);
        assert!(exit.output.lines().any(|line| line.starts_with(start)), "{}", exit.output);
        assert!(exit.output.lines().all(|line| line.starts_with('<') == is_journal), "{}", exit.output);
    }
}

#[tokio::test]
async fn the_archiver_logs_warnings_and_its_exit_with_their_priorities() {
    let cluster = Cluster::quick(1).await;
    let archiver = |flags: &[&str]| {
        let mut command = Kvctl(cluster.address(1).into()).command("archive run");
        command.arg(cluster.dir().join("archive")).args(flags);
        Process::start(under_systemd(&command, true))
    };
    let running = archiver(&["--retention", "1d"]);
    assert!(running.wait_for_line("stored a snapshot").await.starts_with("<6>kvctl: "));
    std::fs::rename(cluster.dir().join("archive"), cluster.dir().join("moved")).expect("it exists");
    assert!(running.wait_for_line("<4>").await.starts_with("<4>kvctl: "));

    let exit = archiver(&["--listen-metrics", &cluster.node(1).address]).wait_for_exit().await;
    assert!(exit.code > Some(0) && exit.output.starts_with("<3>kvctl: "), "{}", exit.output);
}
