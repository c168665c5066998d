//! Decides what a start does, from the settings, the directory and the answers of other nodes. It is pure.
//!
//! | directory | settings | step |
//! |---|---|---|
//! | empty | `--peers`, or the state `new` | found; with `--recover`, recover |
//! | empty | more founders than a group has voters | refuse; with `--recover`, recover |
//! | empty | `--join`, or the state `existing` | ask, then join, wait or refuse |
//! | a node | its own | open |
//! | a node | another address | ask, then open, wait or refuse |
//! | a stopped [lone founder](lone) | any but `--serve-alone` | refuse |
//! | a node that was never admitted | it joins as another member | discard |
//! | a node | `--force-new-cluster`, unlike its last start | restore it as a cluster of one |
//! | restored by etcdutl | any but `--peers` | restore |
//! | etcd's, damaged, of another node or cluster | any | refuse |

use std::fmt;

use distribkv_base::ids::NodeId;
use distribkv_base::input::address::are_same;
use distribkv_cluster::config::CLUSTER_NODES_MAX;
use distribkv_cluster::members::{Catalog, Member, address_of};
use distribkv_log::OpenError::Disagrees;

use super::answers::{Answers, Decision, Step};
use super::directory::{Content, Convertible, Directory};
use super::founders::Known;
use super::owner::Owner;
use super::setup::{Origin, PEER_ADDRESS_DEFAULT, Setup};
use super::stored::{Refusal, Stored};
use super::{founding, join};
use crate::host::exit::{Exit, code};
use crate::host::lone;
use crate::host::open::{fresh_identity, is_older_id};

/// The next step of a start, and the node as far as it is known by then.
#[derive(Debug)]
pub struct Plan {
    pub step: Step,
    pub setup: Setup,
}

#[must_use]
pub fn plan(given: &Setup, directory: &Directory, answers: &Answers) -> Plan {
    let mut setup = given.clone();
    let (Ok(step) | Err(step)) = decide(given, directory, answers, &mut setup);
    Plan { step, setup }
}

/// The node of these settings in this directory, for a command that does not start it.
///
/// # Errors
/// The settings do not describe a member of their cluster.
pub fn place(given: &Setup, directory: &Directory) -> Result<Setup, Exit> {
    let known = match &directory.content {
        Content::Empty => Known::Nothing,
        Content::Node(node) if !node.identity.has_members() && !is_forced_now(given, directory) => {
            // A node that joins discards the files of a refused start.
            let is_binding = !(given.origin == Origin::Existing && node.is_unused);
            node.founded().map_or(Known::Nothing, |(cluster, id)| Known::Founded { cluster, id, is_binding })
        }
        _ => Known::Later,
    };
    place_with(given, directory, known)
}

fn place_with(given: &Setup, directory: &Directory, known: Known<'_>) -> Result<Setup, Exit> {
    let mut setup = given.clone();
    setup.settings.node.data_dir = Some(directory.store.clone());
    if let Some(founders) = &given.founders {
        founders.place(&mut setup, known).map_err(Exit::Usage)?;
    }
    Ok(setup)
}

fn is_forced_now(given: &Setup, directory: &Directory) -> bool {
    given.is_forced && !directory.is_forced
}

fn decide(given: &Setup, directory: &Directory, answers: &Answers, setup: &mut Setup) -> Decision {
    *setup = place(given, directory).map_err(|exit| blame_damage(given, directory, exit))?;
    let has_peers = setup.origin == Origin::Peers;
    let may_convert = |found: &_| !has_peers && (given.is_forced || !matches!(found, Convertible::Snapshot));
    match &directory.content {
        Content::Interrupted => Ok(Step::Resume),
        Content::Etcd(_, Some(found)) if may_convert(found) => restore(given, directory, setup),
        Content::Etcd(refusal, _) | Content::Unusable(refusal) => Ok(Step::Refuse(refusal.clone())),
        Content::Node(_) if is_forced_now(given, directory) => restore(given, directory, setup),
        Content::Node(_) | Content::Empty => open(given, directory, answers, setup),
    }
}

/// Decides how a node gets into an empty directory.
fn create(setup: &mut Setup, answers: &Answers) -> Decision {
    check_contacts(setup, true)?;
    if setup.origin.joins() {
        return join::decide(setup, answers);
    }
    setup.contacts.clear();
    if setup.recovery.is_some() {
        return Ok(Step::Recover);
    }
    let (nodes, dir) = (setup.settings.cluster.peers.len(), setup.settings.data_dir());
    if nodes > CLUSTER_NODES_MAX {
        let flag = if setup.origin == Origin::Peers { "--peers" } else { "--initial-cluster" };
        return Ok(Step::from(Exit::Usage(format!(
            "{flag}: names {nodes} nodes, and {} has no data: found a cluster with 1 to {CLUSTER_NODES_MAX}, \
             and add the others later. Only `kvserver restore --replicas` founds a larger one. If this is a \
             restored node whose directory is lost for good, start it with --recover",
            dir.display()
        ))));
    }
    Ok(Step::Found)
}

/// The warning for a node whose shards were placed for another zone than it has now.
fn changed_zone(setup: &Setup, catalog: &Catalog, id: NodeId) -> Option<String> {
    let (known, given) = (&catalog.placement()?.site(id)?.zone, &setup.settings.node.zone);
    (known != given)
        .then(|| format!("--zone is {given:?}, but the shards were placed for {known:?}: they may move"))
}

/// Refuses the flags that need other nodes, if the settings name none.
fn check_contacts(setup: &Setup, is_empty: bool) -> Result<(), Exit> {
    if !setup.contacts.is_empty() {
        return Ok(());
    }
    if setup.recovery.is_some() && setup.settings.cluster.peers.len() == 1 {
        let text = "--recover: a single-node cluster has no other node to fetch the data from. Bring the \
                    data directory back, or start without --recover, with an empty directory. If members \
                    were added, name one with --join";
        return Err(Exit::Usage(text.into()));
    }
    if setup.origin == Origin::Existing && is_empty {
        return Err(Exit::Usage(format!(
            "--initial-cluster-state is existing, but {} has no node, and --initial-cluster names no other \
             member to join through",
            setup.settings.data_dir().display()
        )));
    }
    Ok(())
}

/// Sets the new cluster of a restore in place. As in etcd, a restored directory names its members.
fn restore(given: &Setup, directory: &Directory, setup: &mut Setup) -> Decision {
    let (store, node) = (directory.store.display(), directory.node());
    let usage = |text: String| Step::from(Exit::Usage(text));
    if setup.recovery.is_some() {
        let text = format!("--recover: {store} is not lost, it has a restored database of etcd");
        return Err(Step::Refuse(Refusal::foreign(text)));
    }
    if node.is_some_and(|node| node.is_unused) {
        return Err(usage(format!("--force-new-cluster: {store} never joined its cluster, and has no data")));
    }
    if setup.origin == Origin::Peers {
        let text = "--force-new-cluster leaves only this node: use --id 1 and only its address in --peers";
        return (setup.settings.cluster.peers.len() == 1).then_some(Step::Restore).ok_or(usage(text.into()));
    }
    let settings = &mut setup.settings;
    let stored = node.and_then(|node| Some(node.members()?.node(node.identity.node)?.address()));
    let (mut peers, mut own) = (Vec::from_iter(stored), 0);
    if let Content::Etcd(_, Some(Convertible::RestoredByEtcdutl(log))) = &directory.content {
        let addresses = log.members.iter().map(|it| it.peer_urls.iter().find_map(|url| address_of(url)));
        let invalid = || usage(format!("{store}: a restored member has no http or https URL"));
        (peers, own) = (addresses.collect::<Option<_>>().ok_or_else(invalid)?, log.own);
        settings.cluster.name = format!("etcd-{:x}", log.cluster);
    }
    // A restore without a list of members has the default address, which the settings may replace.
    if given.is_forced || peers == [PEER_ADDRESS_DEFAULT] {
        let asked = &setup.own.address;
        let address = if asked == PEER_ADDRESS_DEFAULT { peers.get(own).unwrap_or(asked) } else { asked };
        (peers, own) = (vec![address.clone()], 0);
    }
    if peers.len() > CLUSTER_NODES_MAX {
        return Err(usage(format!(
            "{store} was restored for {} members: use 1 to {CLUSTER_NODES_MAX}",
            peers.len()
        )));
    }
    (settings.cluster.peers, settings.node.id) = (peers, own as u32 + 1);
    settings.validate().map_err(|it| usage(format!("the members that {store} was restored for: {it}")))?;
    // The checks of the start that follows.
    let known = Known::Founded { cluster: &settings.cluster, id: NodeId(settings.node.id), is_binding: true };
    setup.own = place_with(given, directory, known)?.own;
    Ok(Step::Restore)
}

fn open(given: &Setup, directory: &Directory, answers: &Answers, setup: &mut Setup) -> Decision {
    let Some(node) = directory.node() else { return create(setup, answers) };
    if let Some(refusal) = &node.lost_catalog {
        return Ok(Step::Refuse(refusal.clone()));
    }
    if let Some(members) = node.stopped_by.as_ref().filter(|_| !given.serves_alone) {
        return Ok(lone::exit(&directory.store, &setup.own.address, members).into());
    }
    let id = node.identity.node;
    match node.catalog.as_ref().map(|catalog| catalog.member(id)) {
        None => check_contacts(setup, false)?,
        Some(Some(own)) => setup.own.address = own_address(setup, own, answers)?,
        Some(None) => {}
    }
    if let Some(catalog) = node.members() {
        setup.warnings.extend(changed_zone(setup, &catalog, id));
        let owner = Owner { id, catalog };
        if setup.origin.joins() && node.is_unused && owner.is_outdated(setup, answers)? {
            check_contacts(&place_with(given, directory, Known::Nothing)?, true)?;
            return Ok(Step::Discard);
        }
        owner.check(setup, answers)?;
        follow(setup, owner, node.catalog.is_some());
    } else if setup.origin != Origin::Join {
        setup.contacts.clear();
    }
    check_identity(directory, node, setup).map_err(|exit| blame_damage(given, directory, exit))?;
    Ok(if setup.recovery.is_some() && !node.identity.entitled { Step::Recover } else { Step::Open })
}

/// The address of a member in its list, if the settings imply it.
fn own_address(setup: &Setup, own: &Member, answers: &Answers) -> Result<String, Step> {
    let (address, listen) = (&setup.own.address, setup.settings.listen());
    if !own.is_at(address) && own.addresses().any(|known| are_same(&known, listen)) {
        Ok(listen.into())
    } else if !own.is_at(address) && address == PEER_ADDRESS_DEFAULT {
        Ok(own.started_address())
    } else {
        answers.spelling(address, own.addresses())
    }
}

/// Takes the cluster and the id from the directory, unless the settings must name them. Keeps the contacts
/// that may know newer members.
fn follow(setup: &mut Setup, Owner { id, catalog }: Owner, has_changed: bool) {
    let is_member = |address: &String| catalog.member_at(address).is_some();
    let peers = &setup.settings.cluster.peers;
    let are_other_peers = *peers != catalog.founding.peers && !peers.iter().all(is_member);
    if setup.origin == Origin::Peers && has_changed && are_other_peers {
        let text = "--peers differs from the members, which `kvctl member` changes: it only names contacts";
        setup.warnings.push(text.into());
    }
    if setup.origin != Origin::Join {
        setup.warnings.extend(ignored_members(setup, &catalog));
        setup.contacts.retain(|it| has_changed && !is_member(it) && !catalog.founding.peers.contains(it));
    }
    if has_changed || setup.origin == Origin::Join {
        setup.adopt(catalog.founding, id);
    }
}

fn ignored_members(setup: &Setup, catalog: &Catalog) -> Option<String> {
    let members: Vec<_> = catalog.listed().flat_map(Member::addresses).collect();
    let urls = setup.members.iter().flatten().flat_map(|member| &member.peer_urls);
    let known: Vec<_> = urls.filter_map(|url| address_of(url)).chain(members.clone()).collect();
    let is_unknown = |listed: &String| !known.iter().any(|member| are_same(member, listed));
    let is_ignored = setup.origin != Origin::Peers && setup.contacts.iter().any(is_unknown);
    let text = "ignoring --initial-cluster: the data directory belongs to a cluster of only";
    is_ignored.then(|| format!("{text} {}", members.join(", ")))
}

/// Refuses the start that the identity would refuse.
fn check_identity(directory: &Directory, node: &Stored, setup: &Setup) -> Result<(), Exit> {
    let (kept, settings, dir) = (&node.identity, &setup.settings, directory.store.clone());
    let mut asked = fresh_identity(settings, 1).config;
    // An older version may have hashed another spelling of the peers, which the catalog does not have.
    if kept.has_members() || is_older_id(settings, kept.origin) {
        asked.cluster = kept.origin;
    }
    let superseded = if setup.recovery.is_none() || kept.entitled { node.superseded } else { None };
    asked.recovery = if superseded.is_none() { setup.recovery } else { None };
    if let Some(what) = asked.disagreement(kept) {
        let explained = founding::explain(&dir, node, &settings.cluster, &what);
        return Err(explained.unwrap_or(Exit::Open { dir: dir.clone(), source: Disagrees { dir, what } }));
    }
    let Some(proof) = superseded else { return Ok(()) };
    Err(Exit::Refused { refused: Box::new(proof.into()), cluster: settings.cluster.clone() })
}

/// Replaces a refusal of settings that an intact directory would have completed.
fn blame_damage(given: &Setup, directory: &Directory, exit: Exit) -> Exit {
    let is_needed = given.origin != Origin::Peers && given.recovery.is_none();
    let is_lost = directory.node().is_some_and(|node| node.founding.is_lost);
    if !(is_needed && is_lost && matches!(exit.code(), code::USAGE | code::WRONG_DIRECTORY)) {
        return exit;
    }
    let text = format!(
        "data directory {}: founding-a and founding-b are missing or damaged. Copy them from another member, \
         or start with the settings that founded the cluster. Without them: {exit}",
        directory.store.display()
    );
    Exit::Message { code: code::DAMAGED, text }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (settings, store) = (&self.setup.settings, self.setup.settings.data_dir());
        let (store, id, origin) = (store.display(), settings.node.id, founding::origin_of(&settings.cluster));
        let founders = settings.cluster.peers.join(",");
        match &self.step {
            Step::Found => write!(f, "found cluster {origin} of {founders}, as node {id} in {store}"),
            Step::Open => write!(f, "open {store} as node {id} at {}", self.setup.own.address),
            Step::Recover => write!(f, "recover node {id} in {store} from the other nodes"),
            Step::Join(it) => write!(f, "join cluster {} as node {id} in {store}", it.catalog.cluster()),
            Step::Restore => {
                write!(f, "restore {store} in place, as node {id} of a new cluster of {founders}")
            }
            Step::Resume => write!(f, "resume the interrupted restore in {store}"),
            Step::Discard => {
                write!(f, "discard the files of a start that was never admitted in {store}, and join")
            }
            Step::Ask(addresses) | Step::Resolve(addresses) => write!(f, "ask for {}", addresses.join(",")),
            Step::Wait(reason) => write!(f, "wait: {reason}"),
            Step::Refuse(refusal) => write!(f, "refuse with exit code {}", refusal.code),
        }
    }
}
