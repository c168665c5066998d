//! `kvctl member`: lists and changes the members, and follows a change until it is complete.

pub mod args;
mod check_stop;
mod output;

use std::time::{Duration, Instant};

use distribkv_client::Error;
use distribkv_client::keyspace::Members;
use distribkv_client::wire::v1::change_members_request::{Add, Change, Update};
use distribkv_client::wire::v1::member_info::State;
use distribkv_client::wire::v1::{MemberInfo, MembersRequest, PlacementRequest, PlacementResponse};

use crate::shared::context::Context;
use crate::shared::failure::{Failure, reason_of};
use crate::shared::placement::{self, output::lists};
use crate::shared::print::note;
use args::{MemberCommand, NewMember};
use output::{Rates, name_of};

/// The pause between two lists while a change is followed, and between two lines about its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which a node starts and gets its links.
const LINK_TIME: Duration = Duration::from_secs(3);

struct Run<'a> {
    context: &'a Context,
    members: Members,
}

pub async fn run(context: &Context, command: MemberCommand) -> Result<(), Failure> {
    let run = Run { context, members: context.clerk.members() };
    run_command(&run, command).await.map_err(|failure| match failure {
        Failure::Call(_, error) if error.is_unknown_call() => {
            Failure::usage("the nodes run a version that lacks this change of members: upgrade them first")
        }
        other => other,
    })
}

async fn run_command(run: &Run<'_>, command: MemberCommand) -> Result<(), Failure> {
    match command {
        MemberCommand::List { wait: false } => run.list().await,
        MemberCommand::List { wait: true } => {
            // An error at this point is not that of a change.
            run.members.list(MembersRequest::default()).await?;
            // A voter that has just started may lack its votes, which shows only over a link.
            let linked_by = Instant::now() + LINK_TIME.min(run.context.timeout / 2);
            let is_pending = |it: &MemberInfo| {
                is_changing(it) || (!it.link_error.is_empty() && Instant::now() < linked_by)
            };
            // A further list might contradict the one that has ended the wait.
            run.print(&run.follow(is_pending).await?, &Rates::default())
        }
        MemberCommand::Add { new, learner } => run.add(new, learner, 0).await,
        MemberCommand::Replace { old, new } => run.add(new, false, run.find(&old).await?.node_id).await,
        MemberCommand::Promote { member } => {
            let member = run.find(&member).await?;
            run.change(Change::Promote(member.node_id)).await?;
            run.follow(|it| it.node_id == member.node_id && it.state() != State::Voter).await?;
            run.report("promoted", &run.find(&format!("id={}", member.node_id)).await?, None)
        }
        MemberCommand::Remove { member, dry_run } => {
            let member = run.find(&member).await?;
            if dry_run {
                return run.preview(Change::Remove(member.node_id), "").await;
            }
            run.change(Change::Remove(member.node_id)).await?;
            let is_leaving = |it: &MemberInfo| it.node_id == member.node_id && it.state() == State::Leaving;
            if run.follow(is_leaving).await?.iter().any(|it| it.node_id == member.node_id) {
                return Err(Failure::usage("the removal was cancelled, so the member stays"));
            }
            run.report("removed", &member, None)
        }
        MemberCommand::CancelRemoval { member } => {
            let id = run.find(&member).await?.node_id;
            run.members.cancel_removal(id).await.map_err(refusal_of)?;
            run.follow(|it| it.node_id == id && it.state() == State::Promoting).await?;
            run.report("kept", &run.find(&format!("id={id}")).await?, None)
        }
        MemberCommand::CheckStop(args) => check_stop::run(run, args).await,
        MemberCommand::Update { member, urls } => {
            let update = Update { node_id: run.find(&member).await?.node_id, peer_urls: urls.peer_urls };
            run.report("updated", &run.change(Change::Update(update)).await?.0, None)
        }
    }
}

fn refusal_of(error: Error) -> Failure {
    match error {
        Error::ChangeRequest { last } => Failure::refused(&last.detail),
        _ => error.into(),
    }
}

/// Whether a member has a change ahead that needs no further command.
fn is_changing(member: &MemberInfo) -> bool {
    match member.state() {
        State::Voter => false,
        State::Learner => !member.started || member.replicas_behind > 0,
        State::Joining | State::Promoting | State::Leaving => true,
    }
}

impl Run<'_> {
    async fn list(&self) -> Result<(), Failure> {
        let client = self.context.clerk.with_timeout(self.context.timeout / 2).members();
        let mut request = MembersRequest { linearizable: true, progress: true };
        let mut members = match client.list(request).await {
            Err(Error::TryAgain { .. }) => {
                request.linearizable = false;
                let members = client.list(request).await?;
                note("no quorum answers: this list is that of one node, and may be outdated");
                members
            }
            listed => listed?,
        };
        let mut rates = Rates::default();
        rates.sample(&members, Instant::now());
        if members.iter().any(output::is_fetching) {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            members = self.members.list(request).await?;
            rates.sample(&members, Instant::now());
        }
        self.print(&members, &rates)
    }

    fn print(&self, members: &[MemberInfo], rates: &Rates) -> Result<(), Failure> {
        let objects = members.iter().map(|it| output::json_of(it, rates));
        self.context.format.print_rows(&output::table_of(members, rates), objects)
    }

    async fn add(&self, new: NewMember, learner: bool, replaces: u32) -> Result<(), Failure> {
        let add = Add { name: new.name, peer_urls: new.urls.peer_urls, learner, replaces };
        let given_urls = add.peer_urls.join(",");
        if new.dry_run {
            return self.preview(Change::Add(add), &self.zone_for(new.zone, replaces).await).await;
        }
        if let Some(zone) = new.zone.as_ref().filter(|_| replaces != 0) {
            self.check_successor(&add, zone).await?;
        }
        let (member, all) = self.change(Change::Add(add)).await?;
        let zone = self.zone_for(new.zone, replaces).await;
        self.report("added", &member, Some(output::start_command(&member, &given_urls, &zone, &all)))?;
        if self.members.are_unprotected().await.unwrap_or(false) {
            note(
                "warning: the nodes have no TLS for peers, so any host that reaches them can join as this \
                 member and read all data; set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
            );
        }
        if new.wait {
            let is_pending = |it: &MemberInfo| {
                it.node_id == member.replaces || (it.node_id == member.node_id && is_changing(it))
            };
            self.follow(is_pending).await?;
            self.report("joined", &self.find(&format!("id={}", member.node_id)).await?, None)?;
        }
        Ok(())
    }

    /// Refuses a zone that cannot take the shards of the replaced member. The cluster learns it too late.
    async fn check_successor(&self, add: &Add, zone: &str) -> Result<(), Failure> {
        // The change itself reports any error.
        let preview = self.members.preview(Change::Add(add.clone()), zone).await.unwrap_or_default();
        let plan = preview.placement.unwrap_or_default();
        if plan.placed && plan.shards.iter().any(|row| row.planned.contains(&add.replaces)) {
            let reason =
                "more replicas of a shard would share a zone; use the old member's zone, or a new one";
            return Err(Failure::refused(reason));
        }
        Ok(())
    }

    /// The zone of a new member: the given one, that of the replaced member, or none.
    async fn zone_for(&self, given: Option<String>, replaces: u32) -> String {
        if let Some(zone) = given {
            return zone;
        }
        let placement = self.members.placement(PlacementRequest::default()).await.unwrap_or_default();
        let replaced = placement.members.iter().find(|member| member.node_id == replaces);
        let zone = replaced.map(|member| member.zone.clone()).unwrap_or_default();
        if zone.is_empty() && placement.members.iter().any(|member| !member.zone.is_empty()) {
            note("warning: other members have a zone, so the new one needs --zone too");
        }
        zone
    }

    async fn preview(&self, change: Change, zone: &str) -> Result<(), Failure> {
        match self.members.preview(change, zone).await {
            Ok(response) => placement::print_dry_run(self.context, response),
            Err(error) if error.is_unknown_call() => Err(Failure::usage(placement::failure_of(error))),
            Err(error) => Err(placement::failure_of(error)),
        }
    }

    /// Waits until placement has taken all shards and votes from these members, or they no longer leave.
    async fn drain(&self, leaving: &[MemberInfo]) -> Result<(), Failure> {
        let is_drained = |placement: &PlacementResponse| {
            let is_listed = |id| placement.shards.iter().chain(&placement.shared).any(|row| lists(row, id));
            let leaves = |id| placement.members.iter().any(|it| it.node_id == id && it.state == "leaving");
            !placement.placed || !leaving.iter().any(|it| leaves(it.node_id) && is_listed(it.node_id))
        };
        match placement::follow(self.context, is_drained).await {
            Err(Failure::Call(_, error)) if error.is_unknown_call() => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// The member with this name or id. A leaving member is meant only if no other has its name.
    async fn find(&self, name: &str) -> Result<MemberInfo, Failure> {
        let members = self.members.list(MembersRequest { linearizable: true, progress: false }).await?;
        let has_id = |it: &MemberInfo| it.node_id.to_string() == name.strip_prefix("id=").unwrap_or(name);
        let is_meant = |it: &MemberInfo| (it.name == name && !name.is_empty()) || has_id(it);
        let mut meant: Vec<_> = members.into_iter().filter(is_meant).collect();
        if meant.len() > 1 {
            meant.retain(|it| has_id(it) || it.state() != State::Leaving);
        }
        if let [first, second, ..] = &meant[..] {
            let advice = format!("write id={} or id={}", first.node_id, second.node_id);
            return Err(Failure::usage(format!("{name:?} is the name or id of two members: {advice}")));
        }
        let missing = || format!("the cluster has no member {name:?}; see `kvctl member list`");
        meant.pop().ok_or_else(|| Failure::usage(missing()))
    }

    /// Returns the changed member, and all members.
    async fn change(&self, change: Change) -> Result<(MemberInfo, Vec<MemberInfo>), Failure> {
        let response = self.members.change(change).await.map_err(refusal_of)?;
        let will_vote = |it: &&MemberInfo| {
            let is_replaced = response.members.iter().any(|new| new.replaces == it.node_id);
            !is_replaced && !matches!(it.state(), State::Learner | State::Leaving)
        };
        if response.members.iter().filter(will_vote).count() == 2 {
            note("warning: with two voters the cluster needs both nodes, and both data directories");
        }
        let changed = response.members.iter().find(|member| member.node_id == response.node_id);
        Ok((changed.cloned().unwrap_or_default(), response.members))
    }

    /// Waits until no member is pending, and prints their progress to standard error. The time before a node
    /// starts is up to the operator, and has no limit. Returns all members.
    async fn follow(&self, is_pending: impl Fn(&MemberInfo) -> bool) -> Result<Vec<MemberInfo>, Failure> {
        let (mut rates, mut printed) = (Rates::default(), String::new());
        let (mut last, mut progressed_at) = (Vec::new(), Instant::now());
        let mut print_at = progressed_at + PROGRESS_INTERVAL;
        let stalled = |state| {
            let advice = "The change continues; follow it with `kvctl member list --wait`";
            Failure::unknown(format!("no progress for {:?}: {state}. {advice}", self.context.timeout))
        };
        loop {
            let listed = self.members.list(MembersRequest { linearizable: true, progress: true }).await;
            let listed = listed.map_err(|error| stalled(reason_of(&error)))?;
            let (members, others): (Vec<_>, _) = listed.into_iter().partition(&is_pending);
            if members.is_empty() {
                return Ok(others);
            }
            if members != last && members.iter().all(|member| member.state() == State::Leaving) {
                self.drain(&members).await?;
            }
            let now = Instant::now();
            if members != last || members.iter().any(|member| !member.started) {
                progressed_at = now;
            }
            if now >= print_at {
                rates.sample(&members, now);
                let lines: Vec<_> = members.iter().map(|it| output::line_of(it, &rates)).collect();
                let text = lines.join("; ");
                if now - progressed_at >= self.context.timeout {
                    return Err(stalled(text));
                }
                if text != printed {
                    note(&text);
                }
                (printed, print_at) = (text, now + PROGRESS_INTERVAL);
            }
            last = members;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn report(&self, what: &str, member: &MemberInfo, start: Option<String>) -> Result<(), Failure> {
        let mut text = format!("{what} {}", name_of(member));
        if let Some(start) = &start {
            text += "\nStart it with these flags, and the profile and TLS flags of the others:\n  ";
            text += start;
        }
        let mut object = output::json_of(member, &Rates::default());
        (object["result"], object["start_command"]) = (what.into(), start.into());
        self.context.report(&text, &object)
    }
}
