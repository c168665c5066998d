//! A node whose host denies io_uring serves on epoll, beside nodes that have it.

use std::path::Path;
use std::process::Command;

use crate::processes::load::Load;
use crate::processes::skip::or_skip;
use crate::processes::{Cluster, Process, web};

/// The command of node 3 under the filter.
fn filtered(cluster: &Cluster, io: &str) -> Command {
    let launcher = cluster.dir().join(format!("launcher-{io}"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/nodes/without_io_uring.c");
    let built = Command::new("cc").arg("-o").arg(&launcher).arg(source).status();
    assert!(built.expect("the build needs cc as well").success());
    let (node, mut command) = (cluster.command(3), Command::new(launcher));
    command.arg(node.get_program()).args(node.get_args()).args(["--io", io]);
    command
}

#[tokio::test]
async fn a_mixed_cluster_keeps_acknowledged_writes_and_names_its_backends() {
    let mut cluster = Cluster::new_quick(3);
    Process::run(filtered(&cluster, "io_uring")).await.assert_error(12, &["io_uring is denied"]);
    cluster.launch(3, filtered(&cluster, "auto"));
    cluster.start_all().await;
    assert!(cluster.node(3).process().wait_for_line("using epoll").await.contains("io_uring is denied"));
    web::wait_for(cluster.node(3), "/metrics", 200, |page| page.contains(r#"executors{io="epoll"} 1"#)).await;
    if or_skip("io_uring", distribkv::env::os::uring::probe().map_err(|error| error.to_string())).is_some() {
        cluster.kvctl_at(1, "status").await.assert_prints(&["epoll instead of io_uring: 3"]);
    }
    let under_load = async {
        let load = Load::start(cluster.addresses(), 6);
        load.wait_for_writes(200).await;
        // Every quorum now has both backends.
        cluster.kill(1);
        load.wait_for_writes(200).await;
        cluster.start_all().await;
        load.stop_and_check().await;
    };
    tokio::task::LocalSet::new().run_until(under_load).await;
    cluster.wait_until_converged().await;
}
