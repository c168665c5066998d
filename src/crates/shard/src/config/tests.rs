//! The sources and the limits of settings.

use super::*;

fn three() -> Settings {
    let text = "[cluster]\npeers = [\"a:1\", \"b:2\", \"c:3\"]\n[node]\nid = 2";
    Settings::of_layers(&[("test".into(), text.into())]).expect("well formed")
}

#[test]
fn a_later_layer_overrides_single_keys() {
    let layers = [
        ("profile".into(), "[node]\npin = false\nsegment_bytes = 1".into()),
        ("flags".into(), "[node]\nsegment_bytes = 2".into()),
    ];
    let settings = Settings::of_layers(&layers).expect("well formed");
    assert!(!settings.node.pin);
    assert_eq!(settings.node.segment_bytes, 2);
}

#[test]
fn an_unknown_key_is_an_error_that_names_the_file() {
    let layers = [("file.toml".into(), "[node]\nshards = 3".into())];
    let error = Settings::of_layers(&layers).expect_err("shards belongs to [cluster]");
    assert_eq!(error.setting, "file.toml");
    assert!(error.reason.contains("shards"), "{error}");
}

#[test]
fn limits_are_checked() {
    assert_eq!(three().validate(), Ok(()));
    assert_eq!(three().listen(), "b:2");
    type Break = fn(&mut Settings);
    let break_it: [(&str, Break); 12] = [
        ("--id", |s| s.node.id = 4),
        ("--peers", |s| s.cluster.peers[1] = "nowhere".into()),
        ("--peers", |s| s.cluster.peers[1] = "a:1".into()),
        ("--shards", |s| s.cluster.shards = 0),
        ("--heartbeat-ms", |s| s.cluster.heartbeat_ms = 500),
        ("--segment-bytes", |s| s.node.segment_bytes = 4096),
        ("snapshots_at_once_max", |s| s.node.snapshots_at_once_max = 0),
        ("fetches_at_once_max", |s| s.node.fetches_at_once_max = 257),
        ("segment_bytes_min", |s| s.node.segment_bytes_min = 4096),
        ("join_bytes_per_s", |s| s.node.join_bytes_per_s = 32),
        ("--cores", |s| s.node.cores = "many".into()),
        ("--listen", |s| s.node.listen = Some("x".into())),
    ];
    for (setting, change) in break_it {
        let mut settings = three();
        change(&mut settings);
        assert_eq!(settings.validate().expect_err(setting).setting, setting);
    }
}

fn of_peers(peers: &str) -> Result<Settings, Invalid> {
    let text = format!("[cluster]\npeers = {peers}\n[node]\nid = 1");
    let settings = Settings::of_layers(&[("test".into(), text)])?;
    settings.validate().map(|()| settings)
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
    let read = |text: &str| Settings::of_layers(&[("test".into(), text.into())]);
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
fn the_profiles_are_valid() {
    for name in PROFILE_NAMES {
        let profile = built_in_profile(name).expect("it is built in");
        let layers = [("profile".into(), profile.into())];
        let mut settings = Settings::of_layers(&layers).expect("it is valid");
        settings.cluster.peers = vec!["localhost:1".into()];
        settings.node.id = 1;
        assert_eq!(settings.validate(), Ok(()), "{name}");
    }
    assert_eq!(built_in_profile("balance"), None);
}

#[test]
fn the_balanced_profile_equals_the_defaults() {
    let layers = [("profile".into(), PROFILE_BALANCED.into())];
    assert_eq!(Settings::of_layers(&layers), Ok(Settings::default()));
}
