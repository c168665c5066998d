//! The sources and the limits of settings.

use std::time::Duration;

use super::CompactionMode::{Periodic, Revision};
use super::*;

fn read(text: &str) -> Result<Settings, Invalid> {
    Settings::of_layers(&[("a.toml".into(), text.into())])
}

fn of_peers(peers: &str) -> Result<Settings, Invalid> {
    let settings = read(&format!("[cluster]\npeers = {peers}\n[node]\nid = 2"))?;
    settings.validate().map(|()| settings)
}

#[test]
fn a_later_layer_overrides_single_keys() {
    let texts = ["[node]\npin = false\nsegment_bytes = 1", "[node]\nsegment_bytes = 2"];
    let node = Settings::of_layers(&texts.map(|text| ("a.toml".into(), text.into()))).expect("valid").node;
    assert_eq!((node.pin, node.segment_bytes), (false, 2));
}

#[test]
fn an_error_has_file_line_column_and_key_and_an_unknown_key_has_a_suggestion() {
    for (text, want) in [
        ("[node]\ncores = 4\n  pin = 4\n", "line 3, column 9: node.pin: invalid type"),
        ("[node]\nkeyspace_port_offset = 70000", "expected a whole number up to 65535"),
        ("[cluster]\nshards = \"8\"", "line 2, column 10: cluster.shards: invalid type"),
        ("[cluster]\r\nshards = -8", "line 2, column 10: cluster.shards: invalid value"),
        ("[cluster]\npeers = [\n  \"a:1\",\n  \"b\"]", "line 4, column 3: cluster.peers: \"b\":"),
        ("[node]\nlog_format = \"xml\"", "line 2, column 14: node.log_format: unknown variant"),
        ("[cluster]\nname = \"é\" x", "line 2, column 12: "),
        ("node = 3", "line 1, column 8: node: invalid type"),
        ("[node]\nshards = 3", "line 2, column 1: node.shards: this key belongs in the table [cluster]"),
        ("peers = []", "line 1, column 1: peers: this key belongs in the table [cluster]"),
        ("[node]\ndata-dir = \"x\"", "node.data-dir: unknown key; did you mean data_dir?"),
        ("[cluster]\nheartbeat = 5", "cluster.heartbeat: unknown key; did you mean heartbeat_ms?"),
        ("[nodes]\nid = 1", "nodes: unknown key; did you mean node?"),
        ("[cluster]\ncolour = 5", "cluster.colour: unknown key; known are name, peers, shards"),
    ] {
        let Invalid { setting, reason } = read(text).expect_err(text);
        assert!(setting == "a.toml" && reason.contains(want), "{setting}: {reason}");
    }
}

#[test]
fn a_value_out_of_range_has_its_place_too() {
    for (more, want) in [
        ("heartbeat_ms = 900\n[node]\nid = 1", "a.toml: line 3, column 16: cluster.heartbeat_ms: is 900"),
        ("name = \"\"\n[node]\nid = 1", "a.toml: line 3, column 8: cluster.name: has to be"),
        ("[node]\nid = 2", "a.toml: line 4, column 6: node.id: is 2"),
        ("[node]\nid = 1\ncalls_max = 1", "a.toml: line 5, column 13: node.calls_max: is 1"),
        ("[node]", "--id: is missing"),
    ] {
        let text = format!("[cluster]\npeers = [\"a:1\"]\n{more}");
        let invalid = read(&text).expect(more).validate().expect_err(more);
        let refusal = invalid.located(&[("a.toml".into(), text)]).to_string();
        assert!(refusal.starts_with(want), "{refusal}");
    }
    let flags = [("a.toml".into(), "[node]\nid = 3".into()), ("flags".into(), "[node]\nid = 4".into())];
    assert_eq!(invalid("--id", "is 4").located(&flags), invalid("--id", "is 4"), "the flag is the cause");
}

#[test]
fn limits_are_checked() {
    let valid = of_peers("'a:1,b:2,c:3'").expect("valid");
    assert_eq!(valid.listen(), "b:2");
    type Break = fn(&mut Settings);
    let break_it: [(&str, Break); 9] = [
        ("--peers", |s| s.cluster.peers[1] = "nowhere".into()),
        ("--shards", |s| s.cluster.shards = 0),
        ("--segment-bytes", |s| s.node.segment_bytes = 4096),
        ("snapshots_at_once_max", |s| s.node.snapshots_at_once_max = 0),
        ("fetches_at_once_max", |s| s.node.fetches_at_once_max = 257),
        ("segment_bytes_min", |s| s.node.segment_bytes_min = 4096),
        ("join_bytes_per_s", |s| s.node.join_bytes_per_s = 32),
        ("--cores", |s| s.node.cores = "many".into()),
        ("--listen", |s| s.node.listen = Some("x".into())),
    ];
    for (setting, change) in break_it {
        let mut settings = valid.clone();
        change(&mut settings);
        assert_eq!(settings.validate().expect_err(setting).setting, setting);
    }
}

#[test]
fn the_cluster_id_does_not_depend_on_how_peers_are_written() {
    let plain = of_peers(r#"["a:1", "b:2"]"#).expect("plain addresses");
    assert_eq!(plain.node.peers_as_written, None);
    let plain = plain.cluster;
    assert_eq!(plain.origin(), "name=default peers=a:1,b:2 shards=8");
    for written in [r#"[" a:1", "http://b:2/"]"#, r#"["a:1, b:2,"]"#, r#""a:1,b:2""#] {
        let cluster = of_peers(written).expect(written).cluster;
        assert_eq!((&cluster.peers, cluster.origin()), (&plain.peers, plain.origin()), "{written}");
    }
    let older = of_peers(r#"["a:1", " b:2", "::1:10001"]"#).expect("unambiguous");
    assert_eq!(older.cluster.origin(), "name=default peers=a:1,b:2,[::1]:10001 shards=8");
    let older = older.older_origins();
    for peers in ["a:1, b:2,::1:10001", "a:1,b:2,::1:10001"] {
        assert!(older.contains(&format!("name=default peers={peers} shards=8")), "{older:?}");
    }
}

#[test]
fn durations_are_numbers_or_have_a_unit() {
    let units = "[cluster]\nelection_timeout_ms = \"2s\"\nheartbeat_ms = 50
                 [node]\nspin_us = \"0.1ms\"\nbatch_delay_us = 7\nsnapshot_interval_s = \"1m30s\"
                 scrub_interval_s = \"1d\"";
    let Settings { cluster, node } = read(units).expect("durations");
    assert_eq!((cluster.election_timeout_ms, cluster.heartbeat_ms), (2000, 50));
    assert_eq!((node.spin_us, node.batch_delay_us), (100, 7));
    assert_eq!((node.snapshot_interval_s, node.scrub_interval_s), (90, 86_400));
    for (wrong, reason) in
        [("-1", "milliseconds"), ("\"1500us\"", "whole number"), ("\"soon\"", "500ms"), ("1.5", "5s")]
    {
        let error = read(&format!("[cluster]\nheartbeat_ms = {wrong}")).expect_err(wrong);
        assert!(error.reason.contains(reason), "{error}");
    }
}

#[test]
fn invalid_peers_are_refused() {
    for (peers, reason) in [
        (r#"["a:1", "https://b:2"]"#, "TLS"),
        (r#"["a:1", ""]"#, "no address"),
        (r#"["a:1", "A:01"]"#, "twice"),
        (r#"["a:1", 2]"#, "invalid type"),
        ("7", "for example"),
    ] {
        let refused = of_peers(peers).expect_err(peers).to_string();
        assert!(refused.contains(reason), "{peers}: {refused}");
    }
}

#[test]
fn cores_are_parsed() {
    assert_eq!(Cores::parse("auto"), Ok(Cores::Auto));
    assert_eq!(Cores::parse("0, 1,"), Ok(Cores::List(vec![0, 1])));
    assert_eq!(Cores::parse("3"), Ok(Cores::Count(3)));
    assert_eq!(Cores::parse("0,2,4-6,2"), Ok(Cores::List(vec![0, 2, 4, 5, 6])));
    for wrong in ["", "0", "1,", "5-2", "-1"] {
        assert!(Cores::parse(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn the_profiles_are_valid_and_the_balanced_one_equals_the_defaults() {
    for (name, _) in PROFILES {
        let mut settings = read(built_in_profile(name).expect("it is built in")).expect("it is valid");
        settings.cluster.peers = vec!["localhost:1".into()];
        settings.node.id = 1;
        assert_eq!(settings.validate(), Ok(()), "{name}");
    }
    assert_eq!(built_in_profile("balance"), None);
    assert_eq!(read(PROFILE_BALANCED), Ok(Settings::default()));
}

#[test]
fn only_the_profile_for_lease_reads_relies_on_clocks() {
    for (name, text) in PROFILES {
        assert_eq!(read(text).expect("it is valid").cluster.lease_reads, name == "lease-reads", "{name}");
    }
}

#[test]
fn retention_follows_the_mode() {
    let period = |seconds| Ok(Some(Retention::Period(Duration::from_secs(seconds))));
    assert_eq!(Periodic.retention("2"), period(7200));
    assert_eq!(Periodic.retention("1h30m"), period(5400));
    assert_eq!(Revision.retention("1000"), Ok(Some(Retention::Revisions(1000))));
    assert_eq!((Periodic.retention("0s"), Revision.retention("0")), (Ok(None), Ok(None)));
    for (mode, text) in [(Revision, "5m"), (Periodic, "5ms"), (Periodic, "-1"), (Periodic, "soon")] {
        assert!(mode.retention(text).is_err(), "{text}");
    }
}
