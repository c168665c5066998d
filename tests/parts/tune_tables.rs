//! The report of `kvserver tune` for fictitious hosts: tables, summary, advice and profile.
//! `UPDATE_GOLDENFILES=1 cargo test --test parts tune_tables` rewrites the expected reports; review the
//! difference.

use std::fs;
use std::path::PathBuf;

use distribkv::tune::advice::built_in;
use distribkv::tune::disk::{DEPTHS, SIZES};
use distribkv::tune::facts::{Cpus, Device, Dir, FileSystem, Host, IoUring, Memory};
use distribkv::tune::page::{self, COLUMNS, Style};
use distribkv::tune::{Cell, Disk, Measured, OpenFiles, Pace, State, advise, findings, matters_at_start};
use distribkv_cluster::config::{Io, Settings};

/// A suitable host with a fast disk.
fn good_host() -> Host {
    Host {
        kernel: "6.8.0-51-generic".into(),
        io_uring: IoUring::Works,
        lockable_bytes: u64::MAX,
        open_files_max: 1_048_576,
        cpus: Cpus { online: 16, allowed: 16, quota_milli: None, executors: Ok(16) },
        memory: Memory {
            total: 64 << 30,
            available: 60 << 30,
            cgroup_max: None,
            swap: 0,
            swappiness: Some(60),
        },
        dir: Dir {
            path: "/var/lib/distribkv".into(),
            file_system: FileSystem::of_magic(0x5846_5342),
            discards: false,
            direct_io: Ok(()),
            free_bytes: 800 << 30,
        },
        device: Some(Device {
            name: "nvme0n1".into(),
            write_cache: Some("write through".into()),
            scheduler: Some("none".into()),
            is_rotational: Some(false),
        }),
        huge_pages: Some("madvise".into()),
        governor: Some("performance".into()),
        load_milli: Some(500),
        clock_source: Some("tsc".into()),
    }
}

/// A disk that writes a small block in `us` microseconds, large ones at `mega_per_s`, and `lanes` blocks in
/// parallel.
fn disk(us: u64, mega_per_s: u64, lanes: u64) -> Disk {
    let mut disk = Disk::default();
    for bytes in SIZES {
        for depth in DEPTHS {
            let one_us = us + u64::from(bytes) / mega_per_s;
            let at_once = u64::from(depth).min(lanes);
            let by_bytes = 1_000_000 * mega_per_s / u64::from(bytes);
            let writes = (1_000_000 * at_once / one_us).min(by_bytes);
            let waits_us = one_us * u64::from(depth) / at_once;
            let (p50_us, p99_us) = (waits_us, waits_us * 3);
            disk.cells.push(Cell { bytes, depth, writes, elapsed_us: 1_000_000, p50_us, p99_us });
        }
    }
    disk
}

/// Measurements with this disk and a CPU without interruptions.
fn with_disk(disk: Disk) -> Measured {
    let even = Some(Pace { slots: vec![100; 400] });
    Measured { pace: even.clone(), disk: Some(disk), disk_pace: even }
}

/// The whole report, with the warnings at startup.
fn report(host: &Host, settings: &Settings, measured: &Measured) -> String {
    let found = findings(host, settings, measured);
    let disk = measured.disk.as_ref();
    let choices = advise(host, settings, disk);
    let mut text =
        page::findings_table(&found, Style::Plain) + "\n" + &page::summary(&found, Style::Plain) + "\n\n";
    if let Some(disk) = disk {
        text += &page::disk_table(disk, Style::Plain);
        text += &page::paragraph(&distribkv::tune::advice::disk_words(host, settings, disk).join(" "));
        text.push('\n');
    }
    text += &page::advice_text(&choices, Style::Plain);
    text += "\nat a start:\n";
    for finding in matters_at_start(host, settings) {
        text += &format!("  {}: {}, wanted {}\n", finding.what, finding.found, finding.wanted);
    }
    text += "\nas a profile:\n";
    text + &page::profile_text(&choices, "a fictitious host")
}

/// Compares the report with the golden file of that name. Also checks its width, and that the profile can be
/// loaded.
fn check(name: &str, host: &Host, measured: &Measured) -> Settings {
    let mut settings = Settings::default();
    settings.cluster.peers = vec!["a:1".into(), "b:1".into(), "c:1".into()];
    settings.node.id = 1;
    let text = report(host, &settings, measured);
    for line in text.lines() {
        assert!(line.chars().count() <= COLUMNS, "{} columns: {line}", line.chars().count());
    }
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/tune/{name}.txt"));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, &text).expect("the golden file can be written");
    }
    let golden = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(text == golden, "the report differs from {}:\n{text}", path.display());
    let cluster = "[cluster]\npeers = [\"a:1\", \"b:1\", \"c:1\"]\n[node]\nid = 1".to_owned();
    let profile = page::profile_text(&advise(host, &settings, measured.disk.as_ref()), "a test");
    let layers = [("profile".to_owned(), profile), ("cluster".to_owned(), cluster)];
    let settings = Settings::of_layers(&layers).expect("the profile is valid");
    assert_eq!(settings.validate(), Ok(()));
    settings
}

/// The worst state among the findings for a host.
fn worst(host: &Host) -> State {
    let found = findings(host, &Settings::default(), &Measured::default());
    found.iter().map(|finding| finding.state).max().expect("a host has findings")
}

#[test]
fn a_suitable_host() {
    let host = good_host();
    let settings = check("good_host", &host, &with_disk(disk(30, 2500, 32)));
    assert_eq!(worst(&host), State::Ok);
    assert_eq!(settings.node.segment_bytes, 256 << 20);
    assert_eq!(settings.node.block_cache_bytes, 0, "the cache follows the memory budget");
}

#[test]
fn a_start_reports_a_memory_setting_that_cannot_hold() {
    let reported = |memory_bytes: u64, snapshot_bytes_max: u64| {
        let mut settings = Settings::default();
        (settings.node.memory_bytes, settings.node.snapshot_bytes_max) = (memory_bytes, snapshot_bytes_max);
        assert!(settings.memory_bytes(|| 64 << 30) <= 64 << 30);
        let found = matters_at_start(&good_host(), &settings).into_iter().find(|it| it.what == "memory");
        found.map(|finding| finding.change)
    };
    assert!(reported(480 << 30, 32 << 20).is_some_and(|change| change.starts_with("lower memory_bytes")));
    assert!(reported(512 << 20, 128 << 20).is_some_and(|change| change.starts_with("raise memory_bytes")));
    assert_eq!(reported(512 << 20, 32 << 20), None);
    assert_eq!(reported(32 << 30, 128 << 20), None);
}

#[test]
fn a_container_without_io_uring() {
    let refused = |disabled| IoUring::Refused {
        error: "Operation not permitted (os error 1)".into(),
        disabled: Some(disabled),
        is_filtered: true,
    };
    let host = Host {
        io_uring: refused(0),
        lockable_bytes: 64 << 10,
        open_files_max: 1024,
        cpus: Cpus { online: 16, allowed: 16, quota_milli: Some(1500), executors: Ok(2) },
        dir: Dir { file_system: FileSystem::of_magic(0x794C_7630), ..good_host().dir },
        device: None,
        governor: None,
        ..good_host()
    };
    let settings = check("container_without_io_uring", &host, &Measured::default());
    assert_eq!((settings.node.cores.as_str(), settings.node.pin), ("1", false));
    let of_sysctl = findings(&Host { io_uring: refused(2), ..host }, &settings, &Measured::default());
    let finding = of_sysctl.iter().find(|finding| finding.what == "io_uring").expect("io_uring is checked");
    assert!(finding.change.contains("io_uring_disabled=0"), "{finding:?}");
}

#[test]
fn an_nfs_file_system() {
    let dir = Dir {
        path: "/mnt/nas/distribkv".into(),
        file_system: FileSystem::of_magic(0x6969),
        free_bytes: 3 << 30,
        ..good_host().dir
    };
    let host = Host { dir, device: None, ..good_host() };
    let settings = check("nfs", &host, &with_disk(disk(2500, 80, 8)));
    assert_eq!(worst(&host), State::Needed);
    assert_eq!(settings.node.segment_bytes, 16 << 20, "a small disk gets small segments");
}

#[test]
fn a_rotating_disk() {
    let device = Device {
        name: "sda".into(),
        write_cache: Some("write back".into()),
        scheduler: Some("bfq".into()),
        is_rotational: Some(true),
    };
    let host = Host {
        kernel: "5.15.0-91-generic".into(),
        cpus: Cpus { online: 4, allowed: 4, quota_milli: None, executors: Ok(4) },
        memory: Memory { total: 8 << 30, available: 7 << 30, swap: 2 << 30, ..good_host().memory },
        dir: Dir { file_system: FileSystem::of_magic(0xEF53), discards: true, ..good_host().dir },
        device: Some(device),
        huge_pages: Some("always".into()),
        governor: Some("powersave".into()),
        load_milli: Some(9250),
        clock_source: Some("hpet".into()),
        ..good_host()
    };
    let settings = check("rotating_disk", &host, &with_disk(disk(9000, 120, 2)));
    assert_eq!(worst(&host), State::Better);
    assert_eq!(settings.node.snapshots_at_once_max, 1);
    let fast = findings(&host, &settings, &with_disk(disk(300, 400, 8)));
    let disk = fast.iter().find(|finding| finding.what == "disk").expect("the disk is checked");
    assert_eq!(disk.state, State::Ok, "the measurement takes precedence over the reported type");
}

#[test]
fn a_cgroup_of_512_mib() {
    let memory = Memory { cgroup_max: Some(512 << 20), available: 480 << 20, ..good_host().memory };
    let cpus = Cpus { online: 8, allowed: 2, quota_milli: None, executors: Ok(2) };
    let host = Host { memory, cpus, lockable_bytes: 8 << 20, ..good_host() };
    let mut measured = with_disk(disk(400, 300, 4));
    let uneven = |slow| (0..400).map(|slot| if slot % 50 < slow { 20 } else { 100 }).collect();
    (measured.pace, measured.disk_pace) = (Some(Pace { slots: uneven(9) }), Some(Pace { slots: uneven(5) }));
    let settings = check("cgroup_of_512_mib", &host, &measured);
    assert_eq!(worst(&host), State::Ok, "the default settings adapt to the memory limit");
    assert_eq!(settings.node.block_cache_bytes, 64 << 20, "little memory gets a fixed cache");
    let with_profile = findings(&host, &settings, &Measured::default());
    let memory = with_profile.iter().find(|finding| finding.what == "memory").expect("the memory is checked");
    assert_eq!(memory.state, State::Ok, "the recommended profile must fit: {memory:?}");
}

#[test]
fn a_host_that_no_profile_fits_is_not_advised_to_write_one() {
    let host = Host { memory: Memory { cgroup_max: Some(256 << 20), ..good_host().memory }, ..good_host() };
    let profile = page::profile_text(&advise(&host, &Settings::default(), None), "a test");
    let settings = Settings::of_layers(&[("profile".to_owned(), profile)]).expect("the profile is valid");
    let found = findings(&host, &settings, &Measured::default());
    let memory = found.iter().find(|finding| finding.what == "memory").expect("the memory is checked");
    assert!(memory.state == State::Needed && !memory.change.contains("kvserver tune"), "{memory:?}");
}

#[test]
fn iowait_is_explained_only_if_an_idle_node_shows_it() {
    let explains = |host: &Host, settings: &Settings| {
        findings(host, settings, &Measured::default()).iter().any(|finding| finding.what == "iowait")
    };
    let mut settings = Settings::default();
    assert!(explains(&good_host(), &settings));
    assert!(!explains(&Host { kernel: "5.10.0-33-amd64".into(), ..good_host() }, &settings));
    assert!(!explains(&Host { kernel: "6.15.0".into(), ..good_host() }, &settings));
    settings.node.io = Io::Epoll;
    assert!(!explains(&good_host(), &settings));
}

#[test]
fn the_advice_follows_the_memory_of_the_settings() {
    let mut settings = Settings::default();
    settings.node.memory_bytes = 1 << 30;
    let limited = Host { memory: Memory { cgroup_max: Some(1 << 30), ..good_host().memory }, ..good_host() };
    let mut choices = advise(&good_host(), &settings, None);
    let profile = [("profile".to_owned(), page::profile_text(&choices, "a test"))];
    assert_eq!(Settings::of_layers(&profile).expect("the profile is valid").node.memory_bytes, 1 << 30);
    choices.retain(|choice| choice.key != "memory_bytes");
    assert_eq!(choices, advise(&limited, &Settings::default(), None));
}

#[test]
fn a_memory_setting_below_the_need_is_reported_but_not_at_a_start() {
    let (mut host, mut settings) = (good_host(), Settings::default());
    (host.cpus.executors, settings.node.memory_bytes) = (Ok(2), 256 << 20);
    let found = findings(&host, &settings, &Measured::default());
    let memory = found.iter().find(|finding| finding.what == "memory").expect("the memory is checked");
    assert_eq!((memory.state, &*memory.wanted), (State::Better, "512 MiB for these settings"));
    assert!(matters_at_start(&host, &settings).all(|finding| finding.what != "memory"));

    let mut in_cgroup = |mib: u64| {
        host.memory.cgroup_max = Some(mib << 20);
        let found = findings(&host, &settings, &Measured::default());
        found.into_iter().find(|finding| finding.what == "memory").expect("the memory is checked")
    };
    assert_eq!(in_cgroup(400).wanted, "512 MiB for these settings", "400 MiB would be reported again");
    assert!(in_cgroup(300).at_start, "the host itself is short of memory");
}

#[test]
fn the_advice_for_a_low_memory_setting_names_only_changes_that_help() {
    let change = |cores, host_mib: u64, cache_mib: u64| {
        let (mut host, mut settings) = (good_host(), Settings::default());
        (host.cpus.executors, host.memory.cgroup_max) = (Ok(cores), Some(host_mib << 20));
        (settings.node.memory_bytes, settings.node.block_cache_bytes) = (128 << 20, cache_mib << 20);
        let found = findings(&host, &settings, &Measured::default());
        found.into_iter().find(|finding| finding.what == "memory").expect("the memory is checked").change
    };
    assert_eq!(change(1, 4096, 0), "raise memory_bytes");
    assert_eq!(change(1, 4096, 256), "raise memory_bytes, or lower block_cache_bytes");
    assert_eq!(change(2, 4096, 0), "raise memory_bytes, or use fewer --cores");
    assert_eq!(change(4, 512, 0), "add memory and raise memory_bytes, or use fewer --cores");
}

#[test]
fn the_named_profile_depends_on_the_memory_of_the_node() {
    let named = |memory_bytes| {
        let (mut host, mut settings) = (good_host(), Settings::default());
        (host.memory.total, host.cpus.allowed, settings.node.memory_bytes) = (256 << 30, 8, memory_bytes);
        built_in(&host, &settings).value
    };
    assert_eq!([512 << 20, 8 << 30, 0].map(named), ["balanced", "balanced", "throughput"]);
}

#[test]
fn the_advised_limit_on_open_files_admits_10000_connections() {
    for cores in [1, 2, 7, 64] {
        let finding = |open_files_max| {
            let cpus = Cpus { executors: Ok(cores), ..good_host().cpus };
            let host = Host { open_files_max, cpus, ..good_host() };
            let found = findings(&host, &Settings::default(), &Measured::default());
            found.into_iter().find(|finding| finding.what == "open files").expect("the limit is checked")
        };
        let wanted = finding(0).wanted;
        let limit = wanted.split(' ').next().and_then(|word| word.parse().ok()).expect("a number");
        let per_core = OpenFiles::new(&Settings::default(), cores).connections_per_core(limit);
        assert!((10_500..10_700).contains(&(per_core * cores)), "{wanted}");
        assert_eq!((finding(limit - 1).state, finding(limit).state), (State::Better, State::Ok));
        assert!(finding(1400).at_start, "the node accepts fewer than 1,000 connections");
        assert_eq!(finding(4096).at_start, cores == 64);
    }
}

#[test]
fn clients_and_keyspaces_leave_the_files_of_each_core() {
    for cores in [1, 2, 7, 16, 64] {
        let files = OpenFiles::new(&Settings::default(), cores);
        for limit in [1024, 4096, 20_000, 1_048_576].into_iter().filter(|limit| *limit > 50 * cores) {
            let limits =
                distribkv_edge::EdgeLimits::for_connections(files.connections_per_core(limit) as usize);
            let of_cores = (limits.sockets_max() as u64 + 32) * cores;
            assert!(of_cores + 4 * files.keyspaces(limit) + 64 < limit, "{cores} cores, {limit} files");
        }
    }
    let small = OpenFiles::new(&Settings::default(), 2);
    assert_eq!([1024, 17_024].map(|limit| small.keyspaces(limit)), [64, 1000]);
    assert_eq!([2, 1024, 20_000].map(|limit| small.connections_per_core(limit)), [1, 233, 7116]);
    let on_lanes = |lanes| small.with_lanes(&Settings::default(), lanes).connections_per_core(20_000);
    assert_eq!([0, 1, 2].map(on_lanes), [7116; 3]);
    assert!(on_lanes(64) < 7116 - 62 * 8 / 2, "further lanes need their segments: {}", on_lanes(64));
}

#[test]
fn colours_are_printed_only_on_request() {
    let host = Host { io_uring: IoUring::Works, open_files_max: 1024, ..good_host() };
    let found = findings(&host, &Settings::default(), &Measured::default());
    let (plain, coloured) =
        (page::findings_table(&found, Style::Plain), page::findings_table(&found, Style::Coloured));
    assert!(!plain.contains('\u{1b}') && coloured.contains('\u{1b}'));
    let mut stripped = String::new();
    let mut parts = coloured.split('\u{1b}');
    stripped += parts.next().unwrap_or_default();
    parts.for_each(|part| stripped += part.split_once('m').expect("a colour code ends with m").1);
    assert_eq!(stripped, plain, "colours must not change the text");
}
