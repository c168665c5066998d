//! Executes the commands with the client library, and prints their results.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use distribkv_archive::encryption::KeyArgs;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::keyspace::{KeyRange, Keyspace};
use distribkv_client::wire::health::health_check_response::ServingStatus;
use distribkv_client::wire::v1;
use distribkv_client::{Cause, Clerk, Error, FailedAttempt, NodeHealth, Options, Security, range_of_prefix};
use serde_json::{Value, json};

use crate::archive::args::ArchiveCommand;
use crate::args::{
    AlarmCommand, Args, Command, ENDPOINTS_VARIABLE, Format, GetArgs, ImportArgs, KeyspaceName, ScanArgs,
    WatchArgs, endpoints,
};
use crate::bulk::args::BulkArgs;
use crate::escape::{escape, unescape};
use crate::failure::Failure;
use crate::groups::Groups;
use crate::hint::Hints;
use crate::import::Import;
use crate::keyspaces::Admin;
use crate::keyspaces::args::KeyspaceCommand;
use crate::output::{self, json_of_optional, note, print, print_json, revision_of};
use crate::prefix::{Deleted, delete_prefix};
use crate::scan::{Scan, Totals};
use crate::selection::{KEYSPACE_VARIABLE, is_named, select};
use crate::status::Detail;
use crate::usage::Usage;
use crate::usage_args::UsageArgs;
use crate::values::{ShardName, health_service};
use crate::{
    access, archive, archivers, backup, bulk, etcdctl, increment, keyspace, keyspaces, members, mirror,
    space, stages, status, ttl, txn_file, watch,
};

/// The maximum size of a value or transaction that is read from a file or standard input: the size limit of
/// gRPC messages.
const INPUT_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The maximum time for closing sessions before the exit. A session that is not closed expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT_MIN: Duration = Duration::from_millis(100);

pub async fn run(mut args: Args) -> Result<(), Failure> {
    args.command = etcdctl::translate(args.command)?;
    let is_named = is_named(args.keyspace.as_ref(), std::env::var_os(KEYSPACE_VARIABLE));
    let selected = select(&args.command, args.keyspace, std::env::var_os(KEYSPACE_VARIABLE))?;
    let only = selected.as_ref().map(KeyspaceName::name);
    // These need no cluster, and so no password or certificate.
    match &args.command {
        Command::Archive(ArchiveCommand::List { url, native: false }) => {
            return archive::list(url, only, args.output).await;
        }
        Command::Archive(ArchiveCommand::List { url, .. }) => {
            return archive::list_native(url, args.output).await;
        }
        Command::Archive(ArchiveCommand::Verify { url, key, without_keyspace }) => {
            return archive::verify(url, key, only, without_keyspace.clone(), args.output).await;
        }
        Command::Version => return print_version(args.output),
        Command::Get(GetArgs { revision: 1.., .. }) | Command::Scan(ScanArgs { revision: 1.., .. })
            if selected == Some(KeyspaceName::Native) =>
        {
            return Err(Failure::Usage("native keys have no history; a revision needs --keyspace etcd"));
        }
        Command::Put { ttl: Some(_), .. } if selected != Some(KeyspaceName::Native) => {
            return Err(Failure::Usage("--ttl needs --keyspace native; etcd keys use `etcdctl put --lease`"));
        }
        _ => {}
    }
    let started_at = Instant::now();
    let options = client_options(&args.command, args.timeout);
    let timeout = options.timeout;
    let endpoints = endpoints(args.endpoints, std::env::var_os(ENDPOINTS_VARIABLE))?;
    let tls = args.tls.or_variables("KVCTL");
    if let Some(warning) = tls.plain_text_warning(endpoints.scheme) {
        note(warning);
    }
    let tls = tls.load(endpoints.scheme).map_err(Failure::Tls)?;
    let selected = selected.unwrap_or(KeyspaceName::Native);
    let has_tls = tls.is_some();
    let mut security = Security::default().with_tls(tls).with_credentials(access::credentials(args.user)?);
    if let (Command::Keyspace(KeyspaceCommand::Backup { name, .. }), _) | (_, KeyspaceName::Created(name)) =
        (&args.command, &selected)
    {
        security = security.with_keyspace(name);
    }
    let clerk = Clerk::connect_secure(endpoints.addresses, options.clone(), security.clone())
        .map_err(Failure::Endpoint)?;
    let data_timeout = args.timeout.unwrap_or(backup::DATA_TIMEOUT_DEFAULT);
    let keyspace = (selected != KeyspaceName::Native).then(|| clerk.keyspace());
    let run = Run {
        clerk: clerk.clone(),
        selected,
        is_named,
        keyspace,
        has_tls,
        format: args.output,
        timeout,
        data_timeout,
    };
    let result = match args.command {
        Command::Archive(ArchiveCommand::Run(args)) => {
            archive::run(archive::Cluster { admin: run.admin(), options, security, data_timeout }, args).await
        }
        command => run.run(command).await,
    };
    // The result is known: closing the sessions may only take the rest of the timeout.
    let remaining = timeout.saturating_sub(started_at.elapsed()).clamp(CLOSE_TIMEOUT_MIN, CLOSE_TIMEOUT);
    let _ = tokio::time::timeout(remaining, clerk.close()).await;
    result
}

fn client_options(command: &Command, timeout: Option<Duration>) -> Options {
    let mut options = Options::default();
    let timeout = timeout.unwrap_or(options.timeout);
    // These ask each node once, so a longer timeout must lengthen that attempt. The other commands keep
    // short attempts, to turn to another node early.
    if matches!(command, Command::Status { .. } | Command::Stages { .. } | Command::Health { .. }) {
        let factor = timeout.div_duration_f64(options.timeout).max(1.0);
        options.policy.attempt_timeout = options.policy.attempt_timeout.mul_f64(factor);
        options.connect_timeout = options.connect_timeout.mul_f64(factor);
    }
    Options { timeout, connect_timeout: options.connect_timeout.min(timeout), ..options }
}

fn print_version(format: Format) -> Result<(), Failure> {
    format.print(
        || crate::args::parser().render_long_version(),
        || json!({"version": env!("CARGO_PKG_VERSION")}),
    )
}

/// The client and the options of one run of kvctl.
struct Run {
    clerk: Clerk,
    selected: KeyspaceName,
    /// Whether the user has chosen the keyspace.
    is_named: bool,
    /// The etcd keyspace, if the command uses one.
    keyspace: Option<Keyspace>,
    has_tls: bool,
    format: Format,
    /// The value of `--timeout`, or its default.
    timeout: Duration,
    /// During a backup, the maximum time for which a node sends no data.
    data_timeout: Duration,
}

pub fn consistency_of(stale: bool) -> v1::Consistency {
    if stale { v1::Consistency::Stale } else { v1::Consistency::Linearizable }
}

impl Run {
    async fn run(&self, command: Command) -> Result<(), Failure> {
        match command {
            Command::Put { key, value, if_mod_revision, ttl, previous, escaped } => {
                let (key, value) = (bytes_of(key, escaped)?, input(value, escaped)?);
                let request =
                    v1::PutRequest { id: None, key, value, if_mod_revision, return_previous: previous };
                self.put(request, ttl).await
            }
            Command::Get(args) => self.get(args).await,
            Command::Append { key, value, if_mod_revision, escaped } => {
                let (key, value) = (bytes_of(key, escaped)?, input(value, escaped)?);
                self.append(v1::AppendRequest { id: None, key, value, if_mod_revision }).await
            }
            Command::Increment(args) => increment::run(&self.clerk, self.format, args).await,
            Command::Ttl(args) => ttl::run(&self.clerk, self.format, args).await,
            Command::Delete { prefix: Some(prefix), escaped, .. } => {
                self.delete_prefix(&bytes_of(prefix.into_iter().collect(), escaped)?).await
            }
            Command::Delete { key, prefix: None, if_mod_revision, previous, escaped, .. } => {
                let key = bytes_of(key.unwrap_or_default(), escaped)?;
                self.delete(v1::DeleteRequest { id: None, key, if_mod_revision, return_previous: previous })
                    .await
            }
            Command::Scan(args) => self.scan(args).await,
            Command::Export(args) => self.export(&args).await,
            Command::Import(args) => self.import(&args).await,
            Command::Watch(args) => self.watch_keys(args).await,
            Command::Usage(args) => self.usage(&args).await,
            Command::ImportEtcd(args) => self.import_etcd(args).await,
            Command::Mirror(command) => {
                Box::pin(mirror::run(&self.admin(), self.selected.name(), command)).await
            }
            Command::Txn { file } => self.txn(file).await,
            Command::Alarm(AlarmCommand::List) => self.alarms().await,
            Command::Alarm(AlarmCommand::Disarm) => self.disarm().await,
            Command::Compact { revision, keep } => self.compact(revision, keep.unwrap_or(0)).await,
            Command::Status { all: true } => status::status(&self.admin(), Detail::Everything).await,
            Command::Status { all: false } => status::status(&self.admin(), Detail::Nodes).await,
            Command::Stages { interval } => self.stages(interval).await,
            Command::Access(command) => access::run(&self.admin(), command).await,
            Command::Member(command) => members::run(&self.clerk, self.format, self.timeout, command).await,
            Command::Keyspace(command) => keyspaces::run(&self.admin(), self.data_timeout, command).await,
            Command::Cluster(command) => keyspaces::change_cluster(&self.admin(), command).await,
            Command::Archive(ArchiveCommand::Forget { url }) => archivers::forget(&self.admin(), url).await,
            Command::Archive(_) | Command::Endpoint(_) | Command::Version => {
                unreachable!("the caller runs it")
            }
            Command::Shards => self.shards().await,
            Command::Health { service, watch: true } => self.watch(health_service(&service)).await,
            Command::Health { service, watch: false } => self.health(health_service(&service)).await,
            Command::Snapshot { shards } => self.snapshot(shards).await,
            Command::Backup { file, key } => self.backup(&file, &key).await,
            Command::Transfer { shard, node } => match shard {
                ShardName::Native(shard) => self.transfer(shard, node.map(NodeId)).await,
                ShardName::Etcd => self.transfer_etcd(node.map(NodeId)).await,
            },
        }
    }

    fn admin(&self) -> Admin {
        Admin { clerk: self.clerk.clone(), has_tls: self.has_tls, format: self.format, timeout: self.timeout }
    }

    /// Writes a key, and prints its new revision. If the comparison fails, the error contains the current
    /// revision.
    async fn put(&self, request: v1::PutRequest, ttl: Option<Duration>) -> Result<(), Failure> {
        let (key, wants_previous) = (request.key.clone(), request.return_previous);
        let response = match (&self.keyspace, ttl) {
            (Some(etcd), _) => keyspace::put(etcd, request).await?,
            (None, Some(ttl)) => self.clerk.expiring_put(request, ttl).await?,
            (None, None) => self.clerk.put_with(request).await?,
        };
        let previous = response.previous.as_ref();
        let (revision, version) = (revision_of(response.header.as_ref()), response.version);
        let found = previous.map_or(0, |kv| kv.mod_revision);
        let verdict = if response.succeeded {
            Ok(())
        } else {
            Err(Failure::ComparisonFailed(key.to_vec(), Some(found)))
        };
        self.format.report(
            verdict,
            || {
                let mut line = format!("ok revision={revision} version={version}\n");
                if wants_previous {
                    line.push_str(&text_of_previous(previous));
                }
                if response.succeeded { line } else { String::new() }
            },
            || {
                json!({"succeeded": response.succeeded, "revision": revision, "version": version,
                       "previous": json_of_optional(previous)})
            },
        )
    }

    async fn get(&self, args: GetArgs) -> Result<(), Failure> {
        let key = bytes_of(args.key.unwrap_or_default(), args.escaped)?;
        let request = v1::GetRequest { key, consistency: consistency_of(args.stale).into() };
        let result = match &self.keyspace {
            Some(etcd) => keyspace::get(etcd, request, args.revision, self.format).await,
            None => self.get_native(request).await,
        };
        self.with_hint(result).await
    }

    fn hints(&self) -> Hints<'_> {
        Hints { clerk: &self.clerk, used: &self.selected, is_named: self.is_named, timeout: self.timeout }
    }

    /// Adds the hint to the failure for a missing key.
    async fn with_hint(&self, result: Result<(), Failure>) -> Result<(), Failure> {
        if let Err(Failure::NotFound(key)) = &result
            && let Some(hint) = self.hints().for_key(key).await
        {
            return Err(Failure::NotFoundWithHint(key.clone(), hint));
        }
        result
    }

    /// Prints the hint for a range without keys.
    async fn note_hint(&self, range: (Bytes, Bytes)) {
        self.hints().for_range(range).await.into_iter().for_each(note);
    }

    async fn get_native(&self, request: v1::GetRequest) -> Result<(), Failure> {
        let key = request.key.clone();
        let response = self.clerk.get_with(request).await?;
        match (&response.kv, self.format) {
            (Some(kv), Format::Text) => output::print_value(&kv.value),
            (Some(kv), Format::Json) => print_json(&output::json_of_kv(kv)),
            (None, Format::Text | Format::Json) => Err(Failure::NotFound(key.to_vec())),
        }
    }

    /// Appends to a key. The response to a failed comparison does not contain the current revision.
    async fn append(&self, request: v1::AppendRequest) -> Result<(), Failure> {
        let key = request.key.clone();
        let response = self.clerk.append_with(request).await?;
        let (revision, version) = (revision_of(response.header.as_ref()), response.version);
        let (succeeded, length) = (response.succeeded, response.length);
        let verdict = if succeeded { Ok(()) } else { Err(Failure::ComparisonFailed(key.to_vec(), None)) };
        self.format.report(
            verdict,
            || match succeeded {
                true => format!("ok revision={revision} version={version} length={length}\n"),
                false => String::new(),
            },
            || json!({"succeeded": succeeded, "revision": revision, "version": version, "length": length}),
        )
    }

    /// Deletes a key. If it does not exist, the result is negative (exit status 1).
    async fn delete(&self, request: v1::DeleteRequest) -> Result<(), Failure> {
        let (key, wants_previous) = (request.key.clone(), request.return_previous);
        let response = match &self.keyspace {
            Some(etcd) => keyspace::delete(etcd, request).await?,
            None => self.clerk.delete_with(request).await?,
        };
        let previous = response.previous.as_ref();
        let revision = revision_of(response.header.as_ref());
        let done = response.succeeded && response.existed;
        let verdict = match (response.succeeded, response.existed) {
            (true, true) => Ok(()),
            (true, false) => Err(Failure::NotFound(key.to_vec())),
            (false, _) => Err(Failure::ComparisonFailed(key.to_vec(), previous.map(|kv| kv.mod_revision))),
        };
        let verdict = if self.is_named { verdict } else { self.with_hint(verdict).await };
        self.format.report(
            verdict,
            || match (done, wants_previous) {
                (true, true) => format!("ok revision={revision}\n{}", text_of_previous(previous)),
                (true, false) => format!("ok revision={revision}\n"),
                (false, _) => String::new(),
            },
            || {
                json!({"succeeded": response.succeeded, "existed": response.existed, "revision": revision,
                       "previous": json_of_optional(previous)})
            },
        )
    }

    /// Deletes the keys with a prefix, and prints their number.
    async fn delete_prefix(&self, prefix: &[u8]) -> Result<(), Failure> {
        if prefix.is_empty() {
            return Err(Failure::EmptyPrefix);
        }
        let Deleted { keys, failure } = match &self.keyspace {
            Some(etcd) => Deleted { keys: keyspace::delete_prefix(etcd, prefix).await?, failure: None },
            None => delete_prefix(&self.clerk, prefix).await,
        };
        let is_done = failure.is_none();
        if is_done && keys == 0 && !self.is_named {
            self.note_hint(range_of_prefix(prefix)).await;
        }
        self.format.report(
            failure.map_or(Ok(()), |error| Err(Failure::PartlyDeleted(keys, error))),
            || if is_done { format!("ok deleted={keys}\n") } else { String::new() },
            || json!({"succeeded": is_done, "deleted": keys}),
        )
    }

    async fn scan(&self, args: ScanArgs) -> Result<(), Failure> {
        let ScanArgs { prefix, start, end, limit, keys_only, revision, stale, escaped } = args;
        let bytes = |key: Option<OsString>| bytes_of(key.unwrap_or_default(), escaped);
        let range = match prefix {
            Some(prefix) => range_of_prefix(&bytes(Some(prefix))?),
            None => (bytes(start)?, bytes(end)?),
        };
        let (start, end) = range.clone();
        let request =
            v1::ScanRequest { start, end, limit, keys_only, consistency: consistency_of(stale).into() };
        let scan = Scan {
            clerk: &self.clerk,
            etcd: self.keyspace.as_ref(),
            request,
            revision,
            format: self.format,
            with_times: false,
        };
        let totals = scan.run(|lines, _| print(lines)).await.map_err(|failure| match failure {
            // Unlike the current revision, a named one is still compacted at the next attempt.
            Failure::Scan(0, error) if revision > 0 => Failure::Client(error),
            other => other,
        })?;
        if totals.keys == 0 {
            self.note_hint(range).await;
        }
        Ok(())
    }

    /// Exports keys, and prints the summary: on standard error if the keys are on standard output.
    async fn export(&self, args: &BulkArgs) -> Result<(), Failure> {
        let range = range_of_prefix(&bytes_of(args.prefix.clone().unwrap_or_default(), args.escaped)?);
        let (start, end) = range.clone();
        let request = v1::ScanRequest { start, end, ..Default::default() };
        let scan = Scan {
            clerk: &self.clerk,
            etcd: self.keyspace.as_ref(),
            request,
            revision: 0,
            format: Format::Json,
            with_times: true,
        };
        let Totals { keys, bytes } = bulk::export::export(&scan, args.path()).await?;
        if keys == 0 {
            self.note_hint(range).await;
        }
        let text = match self.format {
            Format::Text => format!("ok keys={keys} bytes={bytes}\n"),
            Format::Json => format!("{}\n", json!({"keys": keys, "bytes": bytes})),
        };
        if args.path().is_some() {
            return print(&text);
        }
        output::print_to_stderr(&text);
        Ok(())
    }

    async fn import(&self, args: &BulkArgs) -> Result<(), Failure> {
        let prefix = bytes_of(args.prefix.clone().unwrap_or_default(), args.escaped)?;
        let summary = bulk::import::import(&self.clerk, self.keyspace.as_ref(), args.path(), prefix).await?;
        self.format.report(
            Ok(()),
            || format!("ok keys={} bytes={} skipped={}\n", summary.keys, summary.bytes, summary.skipped),
            || json!(summary),
        )
    }

    async fn usage(&self, args: &UsageArgs) -> Result<(), Failure> {
        let prefix = bytes_of(args.prefix.clone().unwrap_or_default(), args.escaped)?;
        let usage = Usage { prefix: &prefix, args, format: self.format };
        let keys = match &self.keyspace {
            Some(etcd) if args.watch => return self.hints().during_watch(usage.watch(etcd)).await,
            Some(etcd) => usage.of_etcd(etcd, self.selected.clone()).await?,
            None => usage.of_native(&self.clerk).await?,
        };
        if keys == 0 {
            self.note_hint(range_of_prefix(&prefix)).await;
        }
        Ok(())
    }

    async fn watch_keys(&self, args: WatchArgs) -> Result<(), Failure> {
        let range = match args.key.clone() {
            Some(key) if key.is_empty() => return Err(Failure::EmptyWatchKey),
            Some(key) => KeyRange { key: bytes_of(key, args.escaped)?, range_end: Bytes::new() },
            None => {
                KeyRange::of_prefix(&bytes_of(args.prefix.iter().flatten().cloned().collect(), args.escaped)?)
            }
        };
        self.hints().during_watch(watch::watch(&self.clerk.keyspace(), range, &args, self.format)).await
    }

    /// Copies an etcd cluster, and prints the summary.
    async fn import_etcd(&self, args: ImportArgs) -> Result<(), Failure> {
        let source = args.flags.connect(&args.source, None, self.timeout)?;
        let summary = Import::new(source.keyspace(), self.clerk.keyspace()).run(&args).await?;
        self.format.report(Ok(()), || summary.text(), || json!(summary))
    }

    /// Applies the transaction of a file, and prints the results of the applied branch. If this is
    /// `otherwise`, the result is negative.
    async fn txn(&self, file: PathBuf) -> Result<(), Failure> {
        let text = if file == Path::new("-") { read_stdin()? } else { read_file(&file)? };
        let request = txn_file::parse(&text).map_err(|fault| Failure::Txn(file, fault))?;
        let response = apply_txn(&self.clerk, request).await?;
        let branch = if response.succeeded { "then" } else { "otherwise" };
        let revision = revision_of(response.header.as_ref());
        self.format.report(
            if response.succeeded { Ok(()) } else { Err(Failure::Negative) },
            || {
                let lines = response.results.iter().map(text_of_result);
                format!("{branch} revision={revision}\n{}", lines.collect::<String>())
            },
            || {
                let results: Vec<Value> = response.results.iter().map(json_of_result).collect();
                json!({"succeeded": response.succeeded, "revision": revision, "results": results})
            },
        )
    }

    async fn alarms(&self) -> Result<(), Failure> {
        for raised in space::alarms(&self.clerk.keyspace()).await? {
            let (alarm, member) = (raised.alarm().as_str_name(), raised.member_id);
            self.format.print(
                || format!("{alarm} member={member}\n"),
                || json!({"alarm": alarm, "member": member}),
            )?;
        }
        Ok(())
    }

    /// Clears the alarms. If one remains, the result is negative.
    async fn disarm(&self) -> Result<(), Failure> {
        let keyspace = self.clerk.keyspace();
        let count = space::disarm(&keyspace).await?;
        if space::alarms(&keyspace).await.is_ok_and(|alarms| !alarms.is_empty()) {
            note("an alarm remains: the quota is still exceeded, or a disk is full; see `kvctl status`");
            return Err(Failure::Negative);
        }
        self.format.report(Ok(()), || format!("ok disarmed={count}\n"), || json!({"disarmed": count}))
    }

    async fn compact(&self, revision: Option<i64>, kept: i64) -> Result<(), Failure> {
        let keyspace = self.clerk.keyspace();
        let revision = match revision {
            Some(revision) => keyspace.compact(revision).await.map(|_| revision)?,
            None => space::compact_all_but(&keyspace, kept).await?,
        };
        self.format.report(Ok(()), || format!("ok compacted={revision}\n"), || json!({"compacted": revision}))
    }

    /// Prints how long requests spent in each stage between two samples.
    async fn stages(&self, interval: Duration) -> Result<(), Failure> {
        let before = status::nodes(&self.admin()).await?;
        if before.iter().all(|node| node.status.is_err()) {
            return Err(Failure::Unreachable);
        }
        tokio::time::sleep(interval).await;
        let after = status::nodes(&self.admin()).await?;
        if after.iter().all(|node| node.status.is_err()) {
            return Err(Failure::Unreachable);
        }
        for reason in stages::omitted_nodes(&before, &after) {
            note(reason);
        }
        let usage = stages::between(&before, &after);
        match self.format {
            Format::Json => usage.iter().try_for_each(|stage| print_json(&stages::json_of(stage))),
            Format::Text => print(&stages::table_of(&usage)),
        }
    }

    async fn shards(&self) -> Result<(), Failure> {
        let response = self.clerk.shards().await?;
        self.format.print(|| output::table_of_shards(&response), || output::json_of_shards(&response))
    }

    /// Prints the health of each endpoint. If one of them does not serve, the result is negative.
    async fn health(&self, service: &str) -> Result<(), Failure> {
        let nodes = self.clerk.health(service).await;
        let printed = nodes.iter().try_for_each(|node| {
            self.format.print(|| output::text_of_health(node), || output::json_of_health(node))
        });
        if nodes.iter().all(|node| node.health.is_err()) {
            return Err(Failure::Unreachable);
        }
        let serving = nodes.iter().all(|node| matches!(node.health, Ok(ServingStatus::Serving)));
        if serving { printed } else { Err(Failure::Negative) }
    }

    /// Prints every change of health until the process is interrupted. An endpoint that has sent nothing
    /// within the timeout is printed as unreachable.
    async fn watch(&self, service: &str) -> Result<(), Failure> {
        let print = |node: &NodeHealth| {
            self.format.print(|| output::text_of_health(node), || output::json_of_health(node))
        };
        let mut watch = self.clerk.health_watch(service);
        let mut pending: BTreeSet<String> = self.clerk.endpoints().iter().cloned().collect();
        let mut timed_out = BTreeSet::new();
        let timeout = tokio::time::sleep(self.timeout);
        tokio::pin!(timeout);
        loop {
            tokio::select! {
                () = &mut timeout, if !pending.is_empty() => {
                    timed_out = std::mem::take(&mut pending);
                    timed_out.iter().try_for_each(|address| print(&unresponsive_node(address)))?;
                }
                node = watch.next() => {
                    let Some(node) = node else { return Err(Failure::Unreachable) };
                    pending.remove(&node.address);
                    // This endpoint was already printed as unreachable: a failing connection is no change.
                    let is_known = timed_out.remove(&node.address) && node.health.is_err();
                    if !is_known {
                        print(&node)?;
                    }
                }
            }
        }
    }

    /// Transfers the leadership of a shard, and prints the new leader.
    async fn transfer(&self, shard: ShardId, node: Option<NodeId>) -> Result<(), Failure> {
        let leader = self.clerk.transfer(shard, node).await?;
        let name = leader.map_or_else(|| "unknown".to_owned(), |leader| leader.to_string());
        self.format.report(
            Ok(()),
            || format!("ok shard={shard} leader={name}\n"),
            || json!({"shard": shard.0, "leader": leader.map(|leader| leader.0)}),
        )
    }

    /// Transfers the leadership of the etcd keyspace. etcd's call needs a target, so kvctl may choose one.
    async fn transfer_etcd(&self, node: Option<NodeId>) -> Result<(), Failure> {
        let leader = match node {
            Some(node) => node,
            None => {
                let groups = Groups::read(&self.clerk, &status::nodes(&self.admin()).await?).await;
                groups.best_etcd_follower().ok_or(Failure::NoFollower)?
            }
        };
        self.clerk.keyspace().move_leader(leader.0.into()).await.map_err(Failure::Transfer)?;
        self.format.report(
            Ok(()),
            || format!("ok shard=etcd leader={leader}\n"),
            || json!({"shard": "etcd", "leader": leader.0}),
        )
    }

    /// Makes every endpoint write tables, and prints the results. If one of them failed, the result is
    /// negative.
    async fn snapshot(&self, shards: Vec<ShardName>) -> Result<(), Failure> {
        // A request cannot name the etcd keyspace, but one without shards includes it.
        let ids: Option<Vec<ShardId>> = shards.into_iter().map(ShardName::native_id).collect();
        let nodes = self.clerk.snapshot(&ids.unwrap_or_default()).await;
        let refused = nodes.iter().find_map(|node| match &node.outcome {
            Err(error @ Error::ChangeRequest { .. }) => Some(error.clone()),
            Ok(()) | Err(_) => None,
        });
        if let Some(error) = refused {
            return Err(Failure::Client(error));
        }
        let printed = nodes.iter().try_for_each(|node| {
            self.format.print(|| output::text_of_snapshot(node), || output::json_of_snapshot(node))
        });
        let is_unreachable = |error: &Error| error.last().is_some_and(|last| last.cause == Cause::Unreached);
        if nodes.iter().all(|node| node.outcome.as_ref().is_err_and(is_unreachable)) {
            return Err(Failure::Unreachable);
        }
        if nodes.iter().all(|node| node.outcome.is_ok()) { printed } else { Err(Failure::Negative) }
    }

    /// Writes a backup, and prints its summary: on standard error if the backup is on standard output.
    async fn backup(&self, file: &Path, key: &KeyArgs) -> Result<(), Failure> {
        let source = backup::Source { clerk: &self.clerk, data_timeout: self.data_timeout };
        let (summary, file) = backup::backup(&source, file, key).await?;
        let text = match self.format {
            Format::Text => backup::text_of(&summary),
            Format::Json => format!("{}\n", backup::json_of(&summary, &file)),
        };
        if file != Path::new("-") {
            return print(&text);
        }
        output::print_to_stderr(&text);
        Ok(())
    }
}

/// Applies a transaction. Only one with a time to live needs a finalized cluster.
pub async fn apply_txn(clerk: &Clerk, request: v1::ExpiringTxnRequest) -> Result<v1::TxnResponse, Error> {
    if request.then_ttl_ms.iter().chain(&request.otherwise_ttl_ms).any(|ttl_ms| *ttl_ms > 0) {
        return clerk.expiring_txn(request).await;
    }
    clerk.txn(request.txn.unwrap_or_default()).await
}

/// The health of an endpoint that accepts connections but does not respond.
fn unresponsive_node(address: &str) -> NodeHealth {
    let (cause, detail) = (Cause::Unanswered, "no answer in time".to_owned());
    let last = Some(FailedAttempt { address: address.into(), cause, detail });
    NodeHealth { address: address.to_owned(), health: Err(Error::TryAgain { last }) }
}

/// Formats the previous value of a written or deleted key as a line.
fn text_of_previous(previous: Option<&v1::KeyValue>) -> String {
    previous
        .map_or_else(|| "no previous value\n".to_owned(), |kv| format!("previous={}\n", escape(&kv.value)))
}

/// Formats the previous value in the line of an operation, if the response contains one.
fn previous_field(previous: Option<&v1::KeyValue>) -> String {
    previous.map_or_else(String::new, |kv| format!(" previous={}", escape(&kv.value)))
}

/// Formats the result of one operation of a transaction as a line.
fn text_of_result(result: &v1::OperationResult) -> String {
    use v1::operation_result::Result as Of;
    match &result.result {
        Some(Of::Get(v1::GetResponse { kv: Some(kv), .. })) => {
            format!("get {}\t{} mod_revision={}\n", escape(&kv.key), escape(&kv.value), kv.mod_revision)
        }
        Some(Of::Get(_)) => "get: no such key\n".to_owned(),
        Some(Of::Put(put)) => {
            format!("put version={}{}\n", put.version, previous_field(put.previous.as_ref()))
        }
        Some(Of::Append(append)) => format!("append version={} length={}\n", append.version, append.length),
        Some(Of::Delete(delete)) if delete.existed => {
            format!("delete{}\n", previous_field(delete.previous.as_ref()))
        }
        Some(Of::Delete(_)) => "delete: no such key\n".to_owned(),
        Some(Of::Txn(_)) | None => "nothing\n".to_owned(),
    }
}

/// The result of one operation of a transaction as a JSON object, with the name of the operation as the key.
fn json_of_result(result: &v1::OperationResult) -> Value {
    use v1::operation_result::Result as Of;
    match &result.result {
        Some(Of::Get(get)) => json!({"get": json_of_optional(get.kv.as_ref())}),
        Some(Of::Put(put)) => {
            json!({"put": {"version": put.version, "previous": json_of_optional(put.previous.as_ref())}})
        }
        Some(Of::Append(append)) => json!({"append": {"version": append.version, "length": append.length}}),
        Some(Of::Delete(delete)) => {
            let previous = json_of_optional(delete.previous.as_ref());
            json!({"delete": {"existed": delete.existed, "previous": previous}})
        }
        Some(Of::Txn(_)) | None => Value::Null,
    }
}

/// A key or value from the command line, unescaped if `--escaped` is given.
pub fn bytes_of(argument: OsString, escaped: bool) -> Result<Bytes, Failure> {
    if !escaped {
        return Ok(argument.into_vec().into());
    }
    let bytes = unescape(argument.as_bytes());
    bytes.map(Bytes::from).map_err(|fault| Failure::Escaped(argument, fault))
}

/// A value from the command line, or from standard input for `-`.
fn input(value: OsString, escaped: bool) -> Result<Bytes, Failure> {
    if value == "-" { read_stdin().map(Bytes::from) } else { bytes_of(value, escaped) }
}

fn read_stdin() -> Result<Vec<u8>, Failure> {
    read(std::io::stdin().lock(), Path::new("standard input"))
}

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let file = std::fs::File::open(path).map_err(|error| Failure::Read(path.to_owned(), error))?;
    read(file, path)
}

/// Reads everything, up to [`INPUT_BYTES_MAX`].
fn read(from: impl Read, path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = from.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
    match read {
        Err(error) => Err(Failure::Read(path.to_owned(), error)),
        Ok(len) if len as u64 > INPUT_BYTES_MAX => Err(Failure::TooLong(path.to_owned(), INPUT_BYTES_MAX)),
        Ok(_) => Ok(bytes),
    }
}
