//! The archivers in `kvctl status` and in the data of the status page.

use distribkv::client::{Clerk, Credentials, Options, Security};
use distribkv::wire::v1;
use serde_json::{Value, json};

use super::s3_mock::{Action, S3Mock, URL};
use super::site::{Site, assert_has};
use super::source::assert_exit;
use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, Process, web};

/// The archivers in the line of the first node.
fn archivers(site: &Site) -> Value {
    site.json("status")[0]["archivers"].take()
}

fn wait_for(site: &Site, what: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    WAIT.block_until(what, || observe(archivers(site), &is_expected))
}

fn age_of(archivers: &Value, keyspace: &str) -> Option<u64> {
    archivers[0]["restorable_age_ms"][keyspace].as_u64()
}

fn stop(site: &Site, mut archiver: Process) {
    archiver.signal("TERM");
    assert_exit(site.runtime.block_on(archiver.wait_for_exit()), 0, "stopped");
}

#[test]
fn a_stopped_archiver_stays_visible_on_every_node_until_it_is_forgotten() {
    let mut site = Site::start(Cluster::new_quick(3));
    site.run("keyspace create blue");
    assert!(!site.kvctl("status", 0, "").contains("archiver") && archivers(&site).is_null());
    let version = |site: &Site| {
        let asked = async {
            site.cluster.node(1).maintenance().export_settings(v1::ExportSettingsRequest::default()).await
        };
        site.runtime.block_on(asked).expect("the settings").into_inner().version
    };
    let before = version(&site);
    let archiver = site.archiver("--all-keyspaces");
    wait_for(&site, "the points", |it| age_of(it, "etcd").and(age_of(it, "blue")).is_some());
    site.kvctl("status", 0, "/archive: running; age of the last restorable point: native ");
    stop(&site, archiver);
    assert_eq!(version(&site), before);

    for id in 1..=3 {
        site.cluster.kill(id);
    }
    site = Site::start(site.cluster);
    for id in 1..=3 {
        let page =
            web::wait_for(site.cluster.node(id), "/status.json", 200, |it| it.contains(r#""stopped":true"#));
        assert_has(&site.runtime.block_on(page), &["/archive\"", "\"blue\":"]);
    }
    let output = site.command("status").output().expect("kvctl was built");
    assert_eq!(
        (output.status.code(), str::from_utf8(&output.stdout).expect("text").lines().count()),
        (Some(0), 4)
    );
    assert_has(&String::from_utf8_lossy(&output.stderr), &["/archive: STOPPED, last report "]);
    assert_eq!(site.json("status").len(), 3);

    site.run("keyspace delete blue --yes; keyspace create blue");
    wait_for(&site, "no point for the new keyspace", |it| age_of(it, "blue").is_none());
    site.cluster.kill(2);
    site.cluster.kill(3);
    assert_has(&site.exit_of(site.command("status")).output, &["STOPPED"]);
    site.cluster.kill(1);

    site = Site::start(site.cluster);
    site.kvctl("archive forget other", 1, "no archiver");
    site.run("archive forget archive");
    assert!(archivers(&site).is_null());
}

#[test]
fn the_native_keys_have_an_age_that_a_restored_cluster_does_not_inherit() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("put key value");
    let archiver = site.archiver("");
    wait_for(&site, "a point of the native keys", |it| age_of(it, "native").is_some());
    stop(&site, archiver);
    site.run("backup all");
    site.restore("--from all");
    assert!(archivers(&site).is_null());
    // The first report deletes the report and the hold of the old cluster.
    let keys = |site: &Site| site.json("status")[0]["groups"]["system"]["keys"].as_u64();
    let before = WAIT.block_until("the instance", || {
        observe(site.json("status").remove(0), |it| it["instance"].is_string())
    });
    site.runtime.block_on(report(&connect(&site, "etcd", None), "/a", &["etcd"])).expect("a report");
    assert_eq!(keys(&site).map(|now| now + 1), before["groups"]["system"]["keys"].as_u64());
}

#[test]
fn the_age_of_unchanged_keys_grows_only_while_the_store_fails() {
    let (site, mock) = (Site::start(Cluster::new_quick(1)), S3Mock::start());
    let denied = Action::Fail(503, "SlowDown");
    let start = || {
        let mut command = site.command(&format!("archive run {URL} --interval 100ms"));
        command.envs(mock.variables());
        Process::start(command)
    };
    mock.on_request(move |it| if it.key.ends_with(".db") { denied } else { Action::Serve });
    let _archiver = start();
    let first = wait_for(&site, "a report", Value::is_array);
    assert_eq!((&first[0]["url"], age_of(&first, "etcd")), (&json!(URL), None), "no snapshot is stored");
    let reported_age = |it: &Value| Some(age_of(it, "etcd")? - it[0]["report_age_ms"].as_u64()?);
    mock.on_request(|_| Action::Serve);
    wait_for(&site, "a current point", |it| reported_age(it).is_some_and(|age| age < 1500));
    mock.on_request(move |_| denied);
    let late = wait_for(&site, "an old point", |it| reported_age(it) > Some(1500));
    assert_eq!(late[0]["stopped"], false);
}

#[test]
fn native_keys_are_overdue_only_while_their_uploads_fail() {
    let (site, mock) = (Site::start(Cluster::new_quick(1)), S3Mock::start());
    let command = |line: &str| {
        let mut command = site.command(line);
        command.envs(mock.variables());
        command
    };
    let checks = ["status".to_owned(), format!("archive verify {URL}")];
    let wait_for_checks = |code, text| {
        for check in &checks {
            WAIT.block_until(check, || {
                site.exit_of(command(&format!("{check} --max-age 3s"))).observe(code, text)
            });
        }
    };
    site.kvctl("status --max-age 1d", 1, "no archiver has reported");
    let archiver =
        Process::start(command(&format!("archive run {URL} --interval 100ms --native-interval 100ms")));
    site.runtime.block_on(archiver.wait_for_line("stored a backup of the native keys"));
    site.run("backup later; archive verify later --max-age 1h");
    let is_old = || site.exit_of(command("archive verify later --max-age 3s")).observe(1, "overdue later");
    WAIT.block_until("both backups are old", is_old);
    // The keys are unchanged.
    wait_for_checks(0, "");

    let is_native = |key: &str| key.contains("extra-") || key.contains("entries-");
    mock.on_request(move |it| if is_native(&it.key) { Action::Fail(503, "SlowDown") } else { Action::Serve });
    site.run("put key value");
    wait_for_checks(1, "overdue");
    for check in &checks {
        assert_exit(site.exit_of(command(check)), 0, "");
    }
}

#[test]
fn the_status_warns_of_a_native_point_that_is_older_than_the_interval_allows() {
    let site = Site::start(Cluster::new_quick(1));
    let client = connect(&site, "etcd", None).keyspaces();
    for (native_interval_ms, age_ms, is_overdue) in
        [(0, 60_000, false), (0, 200_000, true), (600_000, 200_000, false), (1000, 60_000, true)]
    {
        let points = vec![v1::RestorablePoint { keyspace: "native".into(), age_ms: Some(age_ms) }];
        let report = Some(v1::ReportArchiverRequest { url: "/a".into(), points, ..Default::default() });
        let request = v1::ReportArchiverDetailsRequest { report, backup_format: 0, native_interval_ms };
        site.runtime.block_on(client.report_archiver_details(request)).expect("a report");
        assert_eq!(site.kvctl("status", 0, "running").contains("native keys is overdue"), is_overdue);
        assert_eq!(archivers(&site)[0]["native_overdue"], is_overdue);
    }
}

fn connect(site: &Site, keyspace: &str, user: Option<&str>) -> Clerk {
    let _context = site.runtime.enter();
    let mut security = Security::default().with_keyspace(keyspace);
    if let Some(user) = user {
        security = security.with_credentials(Credentials::new(user, "pw"));
    }
    Clerk::connect_secure(site.cluster.addresses(), Options::default(), security).expect("valid endpoints")
}

async fn report(clerk: &Clerk, url: &str, keyspaces: &[&str]) -> Result<(), distribkv::client::Error> {
    let point = |name: &&str| v1::RestorablePoint { keyspace: (*name).into(), age_ms: Some(0) };
    let points = keyspaces.iter().map(point).collect();
    clerk
        .keyspaces()
        .report_archiver(v1::ReportArchiverRequest { url: url.into(), points, ..Default::default() })
        .await
}

#[test]
fn only_an_operator_sees_the_archives_of_other_keyspaces() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run(
        "keyspace create blue; keyspace create green; user add root:pw; user add guest:pw;
         --keyspace blue user add admin:pw; --keyspace blue user grant-role admin root; auth enable",
    );
    let (operator, guest) = (connect(&site, "etcd", Some("root")), connect(&site, "etcd", Some("guest")));
    let (blue, green) = (connect(&site, "blue", Some("admin")), connect(&site, "green", Some("root")));
    let seen_by = async |clerk: &Clerk| {
        let listed = clerk.keyspaces().archivers_at(site.cluster.address(1)).await.expect("a list");
        let names = |it: &v1::ArchiverStatus| Vec::from_iter(it.points.iter().map(|it| it.keyspace.clone()));
        Vec::from_iter(listed.archivers.iter().map(|it| format!("{}: {}", it.url, names(it).join(" "))))
    };
    site.runtime.block_on(async {
        report(&operator, "/all", &["native", "etcd", "blue", "green", "unknown"])
            .await
            .expect("an operator");
        report(&blue, "/blue", &["blue"]).await.expect("its own keyspace");
        report(&green, "/green", &["green"]).await.expect("an operator");
        for (clerk, url, keyspace) in [
            (&blue, "/x", "green"),
            (&guest, "/x", "etcd"),
            (&blue, "\x1b", "blue"),
            (&blue, &"x".repeat(257), "blue"),
        ] {
            assert!(report(clerk, url, &[keyspace]).await.is_err(), "{url} {keyspace}");
        }
        assert_eq!(blue.keyspaces().forget_archiver("/all".into()).await, Ok(false));
        assert_eq!(
            seen_by(&operator).await,
            ["/blue: blue", "/all: blue etcd green native", "/green: green"]
        );
        assert_eq!(seen_by(&blue).await, ["/blue: blue", ": blue"]);
        assert_eq!(seen_by(&guest).await, [": etcd native"]);
        // The password of `guest`.
        let get = "GET /status.json HTTP/1.0\r\nAuthorization: Basic Z3Vlc3Q6cHc=\r\n\r\n";
        let (_, page) = web::request(site.cluster.address(1), get).await;
        assert!(
            page.contains("restorable_age_ms") && !page.contains("blue") && !page.contains("/all"),
            "{page}"
        );
    });
    site.user = Some("root:pw");
    site.kvctl("--user admin:pw --keyspace blue archive forget /blue", 0, "ok");
    site.run("keyspace delete green --yes");
    wait_for(&site, "only the operator's archiver", |it| it[0]["url"] == "/all" && it[1].is_null());
}

#[test]
fn a_keyspace_that_becomes_a_mirror_has_no_restorable_point() {
    let site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create standby");
    let _archiver = site.archiver("--all-keyspaces");
    wait_for(&site, "the empty keyspace", |it| age_of(it, "standby").is_some());
    crate::mirror_operations::begin_load(&site, "standby");
    wait_for(&site, "the mirror", |it| age_of(it, "etcd").is_some() && age_of(it, "standby").is_none());
}
