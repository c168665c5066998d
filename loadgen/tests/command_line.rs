//! The load generator as a process: what it ends with.

#[allow(dead_code, reason = "the tests of nodes use the rest")]
#[path = "../../tests/nodes/processes/wait.rs"]
mod wait;

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use bytes::Bytes;
use distribkv_client::tls::{Authority, Files, NodeOptions, NodeTls, Stream, Subject};
use http::{HeaderMap, HeaderValue, Response};
use tokio::net::{TcpListener, TcpStream};

fn loadgen(line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
    command.args(line.split_whitespace()).output().expect("it was built with the test")
}

/// The same, as a shell runs it: `$LOADGEN` is the program.
fn shell(script: &str) -> Output {
    let mut command = Command::new("sh");
    command.args(["-c", script]).env("LOADGEN", env!("CARGO_BIN_EXE_loadgen"));
    command.output().expect("there is a shell")
}

/// A server of health checks, to the end of the process. Gives its address.
fn healthy() -> String {
    served().0
}

/// The same, which is an etcd without keys too. Gives its address, and a word for each of the reads that an
/// audit makes: these are never answered.
fn served() -> (String, Receiver<()>) {
    served_with(NodeTls::default())
}

fn served_with(tls: NodeTls) -> (String, Receiver<()>) {
    let (say, address) = std::sync::mpsc::channel();
    let (tell, reads) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            say.send(listener.local_addr().expect("it is bound")).expect("the test waits for it");
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, tls.clone(), tell.clone()));
            }
        });
    });
    (address.recv().expect("it listens").to_string(), reads)
}

/// Answers the calls of a connection. What breaks it is the loadgen's end.
async fn serve(socket: TcpStream, tls: NodeTls, tell: Sender<()>) {
    let mut socket = Stream::plain(socket);
    if tls.is_for_clients() {
        let Ok((session, _)) = tls.accept(&mut socket).await else { return };
        socket.encrypt(session);
    }
    let Ok(mut connection) = h2::server::handshake(socket).await else { return };
    while let Some(Ok((request, respond))) = connection.accept().await {
        tokio::spawn(answer(request, respond, tell.clone()));
    }
}

async fn answer(
    mut request: http::Request<h2::RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
    tell: Sender<()>,
) {
    /// The last field of the reads that look for the keys of other programs.
    const KEYS_ONLY: &[u8] = &[8 << 3, 1];
    let is_read = request.uri().path() == "/etcdserverpb.KV/Range";
    if is_read && !request.headers().contains_key("grpc-timeout") {
        let Some(Ok(message)) = request.body_mut().data().await else { return };
        if !message.ends_with(KEYS_ONLY) {
            let _ = tell.send(());
            return std::future::pending().await;
        }
    }
    let message: &'static [u8] = if is_read { &[0; 5] } else { &[0, 0, 0, 0, 2, 8, 1] };
    let response = Response::builder().header("content-type", "application/grpc").body(());
    let Ok(mut out) = respond.send_response(response.expect("a response"), false) else { return };
    let trailers = HeaderMap::from_iter(
        [("grpc-status", "0")]
            .map(|(name, value)| (http::HeaderName::from_static(name), HeaderValue::from_static(value))),
    );
    let _ = out.send_data(Bytes::from_static(message), false).and_then(|()| out.send_trailers(trailers));
}

#[test]
fn each_side_of_a_comparison_has_its_own_tls() -> std::io::Result<()> {
    let dir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("tls-{}", std::process::id()));
    let ca = Authority::new("ca")?;
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("ca.crt"), ca.pem())?;
    ca.issue(Subject { name: "a", hosts: &["127.0.0.1"], days: 1 })?.write(&dir, "a")?;
    let file = |name| Some(dir.join(name));
    let clients = Files { cert: file("a.crt"), key: file("a.key"), ca: file("ca.crt") };
    let (secure, _) = served_with(NodeTls::load(NodeOptions { clients, ..NodeOptions::default() })?);
    let run =
        format!("cd {dir:?} && \"$LOADGEN\" --target health --warmup 0 --duration 500ms --cacert ca.crt");
    let sides = format!("--endpoints http://{} --compare {secure} --rounds 1", healthy());
    let done = shell(&format!("{run} {sides} --compare-cert a.crt --compare-key a.key"));
    assert_eq!(done.status.code(), Some(0), "{done:?}");
    let refused = shell(&format!("{run} --endpoints {secure}"));
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("requires a client certificate"),
        "{refused:?}"
    );
    std::fs::remove_dir_all(dir)
}

#[test]
fn a_fleet_logs_a_bad_certificate_once_for_each_thread() -> std::io::Result<()> {
    let dir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fleet-{}", std::process::id()));
    let ca = Authority::new("ca")?;
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("ca.crt"), ca.pem())?;
    let node = |host| -> std::io::Result<String> {
        ca.issue(Subject { name: "a", hosts: &[host], days: 1 })?.write(&dir, "a")?;
        let clients = Files { cert: Some(dir.join("a.crt")), key: Some(dir.join("a.key")), ca: None };
        Ok(served_with(NodeTls::load(NodeOptions { clients, ..NodeOptions::default() })?).0)
    };
    let (good, bad) = (node("127.0.0.1")?, node("other.example")?);
    let line = "--target health --clients 10 --threads 2 --rate 100 --warmup 0 --duration 100ms";
    let done = shell(&format!("cd {dir:?} && \"$LOADGEN\" {line} --cacert ca.crt --endpoints {good},{bad}"));
    let printed = String::from_utf8_lossy(&done.stderr);
    assert_eq!(printed.matches(&format!("loadgen: {bad}: ")).count(), 2, "{printed}");
    std::fs::remove_dir_all(dir)
}

#[test]
fn help_tells_of_the_audit_and_of_exit_codes() {
    let done = loadgen("--help");
    let said = String::from_utf8_lossy(&done.stdout).into_owned();
    assert_eq!(done.status.code(), Some(0), "{said}");
    assert!(said.contains("Exit status:\n  0  success") && said.contains("--audit"), "{said}");
}

#[test]
fn wrong_usage_and_nobody_there() {
    let ends_with = |line: &str| {
        let done = loadgen(line);
        (done.status.code(), String::from_utf8_lossy(&done.stderr).into_owned())
    };
    let (code, said) = ends_with("--endpoints a:1 --target health --audit");
    assert!(code == Some(2) && said.contains("--audit supports neither health checks"), "{code:?}: {said}");
    let (code, said) = ends_with("--endpoints a:1 --audit --value-size 8");
    assert!(code == Some(2) && said.contains("at least 16 bytes"), "{code:?}: {said}");
    let (code, said) = ends_with("--endpoints a:1 --workload append --compare etcd@b:1");
    assert!(code == Some(2) && said.contains("etcd does not support --workload append"), "{code:?}: {said}");
    let (code, said) = ends_with("--endpoints a:1 --rounds 3");
    assert!(code == Some(2) && said.contains("--compare"), "{code:?}: {said}");
    let (code, said) = ends_with("--endpoints a:1 --compare nats@b:1");
    assert!(code == Some(2) && said.contains("'nats' before the @ is not a target"), "{code:?}: {said}");
    let (code, said) = ends_with("--endpoints 127.0.0.1:1 --target health --compare 127.0.0.1:1");
    let whose = "health (A): none of 127.0.0.1:1 could be reached";
    assert!(code == Some(3) && said.contains(whose), "{code:?}: {said}");
    let (code, said) = ends_with("--endpoints 127.0.0.1:1 --duration 10ms");
    assert!(code == Some(3) && said.contains("could be reached"), "{code:?}: {said}");
}

#[test]
fn a_thread_that_cannot_start_ends_the_run() {
    let line = "--target health --threads 16 --duration 100ms --warmup 0s";
    let done = shell(&format!("ulimit -n 20; exec $LOADGEN --endpoints {} {line}", healthy()));
    let said = String::from_utf8_lossy(&done.stderr).into_owned();
    assert!(done.status.code() == Some(1) && said.contains("loadgen: Too many open files"), "{said}");
}

#[test]
fn who_reads_no_longer_ends_nothing() {
    let files = std::env::temp_dir().join(format!("loadgen-{}", std::process::id()));
    std::fs::create_dir_all(&files).expect("a directory of its own");
    let run = format!(
        "cd {}; $LOADGEN --endpoints {} --target health --duration 50ms --warmup 0s --html page --hgrm all",
        files.display(),
        healthy()
    );
    let sizes = || ["page", "all"].map(|name| std::fs::read(files.join(name)).map_or(0, |held| held.len()));
    for (output, code) in [(">/dev/full", 1), ("2>/dev/full", 0), ("2>&1 | true", 0)] {
        let done = shell(&format!("({run}; echo $? >code) {output}"));
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        let ended = std::fs::read_to_string(files.join("code")).expect("the shell wrote it");
        assert_eq!(ended.trim(), code.to_string(), "{output}: {said}");
        assert_eq!(said.contains("loadgen: standard output: No space"), code == 1, "{output}: {said}");
        assert!(sizes().iter().all(|len| *len > 100), "{output}: {:?}", sizes());
        for name in ["page", "all"] {
            std::fs::remove_file(files.join(name)).expect("it is there");
        }
    }
    std::fs::remove_dir_all(files).expect("it is ours");
}

#[test]
fn earlier_reports_stay_until_there_are_new_ones() {
    let files = std::env::temp_dir().join(format!("loadgen-{}-earlier", std::process::id()));
    std::fs::create_dir_all(&files).expect("a directory of its own");
    let earlier = "earlier\n".repeat(10_000);
    let paths = ["page", "all", "log"].map(|name| files.join(name));
    for path in &paths {
        std::fs::write(path, &earlier).expect("there is room");
    }
    // The exit status, and how many files hold something of before.
    let ends_with = |line: &str| {
        let run = "--html page --hgrm all --interval-log log --duration 50ms --warmup 0s --target health";
        let done = shell(&format!("cd {} && exec $LOADGEN {run} --endpoints {line}", files.display()));
        let held = paths.each_ref().map(|path| std::fs::read_to_string(path).expect("it is there"));
        (done.status.code(), held.iter().filter(|held| held.contains("earlier")).count())
    };
    assert_eq!(ends_with("127.0.0.1:1"), (Some(3), 3));
    assert_eq!(ends_with("127.0.0.1:1 --workload get"), (Some(2), 3));
    assert_eq!(ends_with(&healthy()), (Some(0), 0));
    std::fs::remove_dir_all(files).expect("it is ours");
}

#[test]
fn an_interruption_ends_the_reads_of_an_audit() {
    let (address, reads) = served();
    let line = "--target etcd --workload get --audit --keys 9 --duration 50ms --warmup 0s --endpoints";
    let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
    command.args(line.split_whitespace()).arg(address).stdout(Stdio::null()).stderr(Stdio::null());
    let mut run = command.spawn().expect("it was built with the test");
    reads.recv().expect("the audit reads");
    let interrupted = Instant::now();
    assert!(shell(&format!("kill -INT {}", run.id())).status.success());
    // The verdict is printed nevertheless: nothing could be checked, or a response was wrong.
    assert!(run.wait().expect("it is ours").code().is_some());
    // Without the interrupt, the reads would end after 20 seconds.
    assert!(interrupted.elapsed() < Duration::from_secs(10), "{:?}", interrupted.elapsed());
}

/// Sends a signal when standard error shows a text. Returns the exit code and both outputs.
fn signal_at(text: &str, signal: &str, line: &str) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
    command.args(line.split_whitespace()).args(["--endpoints", &healthy()]);
    let mut run = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it was built");
    let mut errors = BufReader::new(run.stderr.take().expect("it is piped"));
    let mut printed = String::new();
    while !printed.contains(text) {
        assert!(errors.read_line(&mut printed).expect("text") > 0, "no {text:?} in {printed}");
    }
    assert!(shell(&format!("kill -{signal} {}", run.id())).status.success());
    let has_exited = || run.try_wait().expect("it is ours").is_some();
    if wait::OFTEN.within(Duration::from_secs(20)).try_block(has_exited).is_err() {
        run.kill().expect("it is ours");
    }
    errors.read_to_string(&mut printed).expect("text");
    let done = run.wait_with_output().expect("it is ours");
    (done.status.code(), String::from_utf8_lossy(&done.stdout).into_owned(), printed)
}

#[test]
fn a_signal_ends_a_run_with_a_result_that_says_so() {
    let page = format!("{}/interrupted-{}.html", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    for signal in ["TERM", "INT"] {
        let line =
            format!("--target health --rate 100 --warmup 0s --duration 1h --output json --html {page}");
        let (code, result, printed) = signal_at("op/s  errors", signal, &line);
        assert_eq!(code, Some(0), "{signal}: {printed}");
        let result: serde_json::Value = serde_json::from_str(&result).expect("valid JSON");
        assert_eq!(result["interrupted"], true);
        assert!(result["warnings"].to_string().contains("was interrupted"), "{result}");
        assert!(std::fs::read_to_string(&page).expect("it is written").contains("was interrupted"));
        std::fs::remove_file(&page).expect("it is ours");
    }
}

#[test]
fn a_signal_ends_the_writing_of_the_history() {
    for signal in ["INT", "TERM"] {
        let (code, _, printed) =
            signal_at("keys 10000000 times", signal, "--target etcd --keys 1 --compact 10000000");
        assert!(code == Some(1) && printed.contains("interrupted before"), "{signal}: {code:?}: {printed}");
    }
}

#[test]
fn the_untagged_lines_of_the_interval_log_hold_the_measured_calls() {
    use base64::Engine as _;
    let log = format!("{}/tags-{}.hlog", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let line = "--target health --rate 100 --warmup 500ms --duration 1s --output json --interval-log";
    let done = loadgen(&format!("{line} {log} --endpoints {}", healthy()));
    let result: serde_json::Value = serde_json::from_slice(&done.stdout).expect("valid JSON");
    let text = std::fs::read_to_string(&log).expect("it is written");
    let sum = |is_wanted: fn(&&str) -> bool| {
        let mut sum = hdrhistogram::Histogram::<u64>::new(3).expect("valid digits");
        for encoded in text.lines().filter(is_wanted).filter_map(|line| line.rsplit(',').next()) {
            let bytes = base64::engine::general_purpose::STANDARD.decode(encoded).expect("base64");
            let mut reader = hdrhistogram::serialization::Deserializer::new();
            sum += reader.deserialize::<u64, _>(&mut &bytes[..]).expect("a histogram");
        }
        sum
    };
    let measured = sum(|line| line.starts_with(char::is_numeric));
    assert_eq!((measured.len(), sum(|line| line.starts_with("Tag=warmup,")).len()), (100, 50), "{text}");
    let max_us = result["latency_us"]["max"].as_f64().expect("a number");
    assert!((measured.max() as f64 / 1000.0 - max_us).abs() < 1.0, "{} ns, {max_us} us", measured.max());
    std::fs::remove_file(log).expect("it is ours");
}

#[test]
fn a_fleet_raises_the_soft_limit_on_open_files_and_names_a_hard_one() {
    let line = "--target health --clients 100 --rate 500 --duration 200ms --warmup 0s --output json";
    let run = |limit: &str| shell(&format!("ulimit {limit} 64; $LOADGEN {line} --endpoints {}", healthy()));
    let raised = run("-Sn");
    let result: serde_json::Value = serde_json::from_slice(&raised.stdout).expect("valid JSON");
    assert_eq!((&result["settings"]["clients"], &result["connections_down"]), (&100.into(), &0.into()));
    let refused = run("-n");
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(1) && printed.contains("open files, but the limit is 64"),
        "{printed}"
    );
}
