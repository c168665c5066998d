//! Carries out the plan of a start, or prints it: see [`distribkv::host::start`].
//!
//! Invariant: the CPUs, the TLS files and the listeners are checked before the first change of the directory.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use distribkv::host::exit::{Exit, code};
use distribkv::host::join::Contacts;
use distribkv::host::lone;
use distribkv::host::open::{NodeConfig, create_joined};
use distribkv::host::readiness::Announcement;
use distribkv::host::restore::directory::SourceDirectories;
use distribkv::host::start::answers::{Answers, Step};
use distribkv::host::start::directory::{Directory, Lock, check_writable};
use distribkv::host::start::exposure::{self, Listening};
use distribkv::host::start::plan::{Plan, plan};
use distribkv::host::start::settings::Sources;
use distribkv::host::start::setup::Setup;
use distribkv::host::start::stored::failure;
use distribkv::host::start::{founding, replacement};
use distribkv_client::tls::NodeTls;
use distribkv_cluster::admission::Invitation;
use distribkv_edge::scope::port::Port;
use distribkv_env::Env as _;

use crate::args::NodeArgs;
use crate::event::{self, Event};
use crate::listeners::Bound;
use crate::placement::{cores_of, placements};
use crate::serve::{self, Host, Options};
use crate::tls::{self, Generated};
use crate::{executor, heap, in_place, logging, output};

/// The pause between two questions to the members.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// An unchanged reason to wait is printed again after this number of questions.
const REPEAT_AFTER: u32 = 120;
/// The questions before a node believes a contact that may be outdated.
const PATIENCE: u32 = 4;
/// A running node may remove a file while a dry run reads its directory.
const POLICY_READS_MAX: u32 = 5;

/// Runs a node until it stops.
pub fn run(args: &NodeArgs) -> Result<(), Exit> {
    let (sources, mut given, options) = read_settings(args)?;
    heap::keep(&given.settings);
    serve::follow_parent(&sources)?;
    // The first log line starts a thread, which has to inherit the signal mask.
    let process = serve::prepare_process()?;
    logging::start(&given.settings)?;
    output::start();
    log(&std::mem::take(&mut given.warnings));
    let store = Directory::store_of(&given);
    let placements = placements(&given.settings)?;
    let mut lock = Lock::open(&store)?;
    let mut bound = Bound::new(placements.len());
    let mut directory = Directory::peek(&store, sources.wal_dir());
    sources.check_directory(&directory).map_err(Exit::Usage)?;
    log(directory.forced_notice(&given).as_slice());
    loop {
        let (mut plan, mut tls) = check(&given, &directory)?;
        in_place::check_ports(&plan.setup, &directory)?;
        // A node with data may have to find out whether the original of its directory still listens.
        if directory.node().is_none() {
            bound.bind(&plan.setup, false)?;
        }
        if matches!(plan.step, Step::Ask(_) | Step::Wait(_)) {
            if tls::generate(&plan.setup, Generated::ForPeers, &mut lock)? {
                tls = tls::load(&plan.setup, &directory, Generated::ForPeers)?;
            }
            plan = ask(&given, &directory, &tls, true)?;
        }
        let Plan { step, setup } = plan;
        bound.bind(&setup, false)?;
        lock.claim()?;
        bound.bind(&setup, true)?;
        match step {
            Step::Resume => replacement::finish(&store).map_err(failure(&store))?,
            Step::Restore => in_place::restore(&setup, &directory.content)?,
            Step::Discard => {
                tracing::info!("discarding the files of a start that was never admitted");
                replacement::discard(&store).map_err(failure(&store))?;
            }
            step => {
                if tls::generate(&setup, Generated::All, &mut lock)? {
                    tls = tls::load(&setup, &directory, Generated::All)?;
                }
                if let Step::Join(invitation) = step {
                    join(&setup, *invitation)?;
                }
                if given.is_forced != directory.is_forced {
                    replacement::set_forced(&store, given.is_forced).map_err(failure(&store))?;
                }
                if directory.node().is_some_and(|node| node.stopped_by.is_some()) {
                    lone::resume(&store).map_err(failure(&store))?;
                }
                log(&setup.warnings);
                let lanes = directory.node().map_or(0, |it| it.identity.lanes);
                let host = Host { process, placements, bound, tls, lanes };
                return serve::run(setup, options, host);
            }
        }
        directory = Directory::peek(&store, None);
    }
}

/// Prints the plan and the settings. It locks and changes nothing, so a node may run meanwhile.
pub fn dry_run(args: &NodeArgs) -> Result<(), Exit> {
    let (sources, given, _) = read_settings(args)?;
    logging::start(&given.settings)?;
    let directory = Directory::peek(&Directory::store_of(&given), sources.wal_dir());
    let checked = || {
        placements(&given.settings)?;
        lone::wait_of_variable()?;
        check_writable(&directory.store)?;
        sources.check_directory(&directory).map_err(Exit::Usage)?;
        let (plan, _) = check(&given, &directory)?;
        in_place::check_ports(&plan.setup, &directory)?;
        // Without its generated certificate, the node cannot ask.
        match (&plan.step, tls::load(&plan.setup, &directory, Generated::ForPeers)) {
            (Step::Ask(_), Ok(tls)) => ask(&given, &directory, &tls, false),
            (Step::Restore, _) if directory.node().is_some() => {
                in_place::check_shards(&plan.setup).map(|()| plan)
            }
            (Step::Open, _) => check_users(plan, &directory),
            _ => Ok(plan),
        }
    };
    let plan = checked()
        .unwrap_or_else(|exit| Plan { step: exit.into(), ..plan(&given, &directory, &Answers::default()) });
    for line in sources.describe(&plan.setup.settings) {
        output::stdout().last_line(Event::info("setting", &line));
    }
    let risks = serve::risks(&Listening { setup: &plan.setup, addresses: &addresses_of(&plan.setup) });
    for warning in plan.setup.warnings.iter().chain(&directory.forced_notice(&given)).chain(&risks) {
        output::stdout().last_line(Event::warn("warning", &format!("warning: {warning}")));
    }
    output::stdout().last_line(Event::info("plan", &format!("plan: {plan}")));
    output::flush();
    if let Step::Refuse(refusal) = plan.step { Err(refusal.into()) } else { Ok(()) }
}

/// Refuses a node that would exit as soon as it has read its policy.
fn check_users(plan: Plan, directory: &Directory) -> Result<Plan, Exit> {
    let exposure = Listening { setup: &plan.setup, addresses: &addresses_of(&plan.setup) }.exposure();
    let Some(refusal) = exposure.without_users else { return Ok(plan) };
    let (settings, store) = (plan.setup.settings.clone(), directory.store.clone());
    let is_on = executor::run("kv-check", async move |env| {
        let read = || SourceDirectories::has_access_control(env, &settings, &store);
        let mut is_on = read().await;
        for _ in 1..POLICY_READS_MAX {
            if is_on.is_err() {
                is_on = read().await;
            }
        }
        is_on.map_err(|error| Exit::Message {
            code: code::FAILURE,
            text: format!(
                "cannot read whether access control is on, which this node needs: {error}. Try again, or \
                 set --root-password-file, which changes nothing if it is on"
            ),
        })
    })?;
    if is_on { Ok(plan) } else { Err(Exit::Usage(refusal)) }
}

/// The addresses that the listeners would have. Blocks.
fn addresses_of(setup: &Setup) -> Vec<(SocketAddr, Port)> {
    let mut addresses = Vec::new();
    for (place, port) in &setup.listeners {
        let resolved = place.address().and_then(|it| it.to_socket_addrs().ok()).into_iter().flatten();
        addresses.extend(resolved.map(|address| (address, *port)));
    }
    addresses
}

fn read_settings(args: &NodeArgs) -> Result<(Sources, Setup, Options), Exit> {
    let (sources, mut given) = event::settings_of(args)?;
    sources.check_protections(&given).map_err(Exit::Usage)?;
    given.recovery = crate::recover::declaration(&sources).map_err(Exit::Usage)?;
    let options = Options::of(&sources, &given.settings.node).map_err(Exit::Usage)?;
    Ok((sources, given, options))
}

fn log(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// The plan without the answers of other nodes, and its given certificates.
fn check(given: &Setup, directory: &Directory) -> Result<(Plan, NodeTls), Exit> {
    let plan = plan_with(given, directory, &mut Answers::default())?;
    // The address of the node is not known before an interrupted restore is complete.
    let tls = match plan.step {
        Step::Resume => NodeTls::default(),
        _ => tls::load(&plan.setup, directory, Generated::None)?,
    };
    exposure::check(&plan, &addresses_of(&plan.setup), directory, tls.has_ambiguous_name())
        .map_err(Exit::Usage)?;
    Ok((plan, tls))
}

/// Resolves the names that a plan needs, and returns a refusal as the error. Blocks.
fn plan_with(given: &Setup, directory: &Directory, answers: &mut Answers) -> Result<Plan, Exit> {
    loop {
        let addresses = match plan(given, directory, answers) {
            Plan { step: Step::Resolve(addresses), .. } => addresses,
            Plan { step: Step::Refuse(refusal), .. } => return Err(refusal.into()),
            plan => return Ok(plan),
        };
        for address in addresses {
            let resolved = address.to_socket_addrs().into_iter().flatten().map(|it| it.to_string()).collect();
            answers.resolved.insert(address, resolved);
        }
    }
}

/// Asks other nodes until the plan has another step. Blocks.
fn ask(given: &Setup, directory: &Directory, tls: &NodeTls, may_wait: bool) -> Result<Plan, Exit> {
    let (given, directory, tls) = (given.clone(), directory.clone(), tls.clone());
    executor::run("kv-join", async move |env| {
        let mut answers = Answers::default();
        answers.patience = if may_wait { PATIENCE } else { 0 };
        loop {
            // The resolver may block, because this executor has no other task.
            let plan = plan_with(&given, &directory, &mut answers)?;
            match plan.step {
                Step::Ask(addresses) => {
                    for address in addresses {
                        let answer = Contacts::new(std::slice::from_ref(&address), &tls).ask(env).await;
                        answers.invitations.insert(address, answer);
                    }
                }
                Step::Wait(reason) if may_wait => {
                    if answers.expire(&reason).is_multiple_of(REPEAT_AFTER) {
                        serve::announce(Announcement::Waiting(&format!("kvserver waiting: {reason}")));
                    }
                    env.sleep(RETRY_INTERVAL).await;
                }
                _ => return Ok(plan),
            }
        }
    })
}

/// Creates the store of a member.
fn join(setup: &Setup, invitation: Invitation) -> Result<(), Exit> {
    let (settings, store) = (&setup.settings, setup.settings.data_dir());
    tracing::info!(node = settings.node.id, cluster = %invitation.catalog.cluster(), "joining the cluster");
    if !invitation.catalog.is_activated() {
        return founding::write(&store, &settings.cluster).map_err(failure(&store));
    }
    let (settings, recovery, cores) = (settings.clone(), setup.recovery, cores_of(settings)?);
    executor::run("kv-join", async move |env| {
        let mut node = NodeConfig::new(settings, cores);
        node.recovery = recovery;
        create_joined(env, &node, &invitation).await
    })
}
