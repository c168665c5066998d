//! `kvctl member`: lists and changes the members, and follows a change until it is complete.

use std::time::{Duration, Instant};

use distribkv_client::keyspace::Members;
use distribkv_client::wire::v1::change_members_request::{Add, Change, Update};
use distribkv_client::wire::v1::member_info::State;
use distribkv_client::wire::v1::{MemberInfo, MembersRequest};
use distribkv_client::{Clerk, Error};

use crate::args::Format;
use crate::failure::Failure;
use crate::member_args::{MemberCommand, NewMember};
use crate::member_output::{self, Rates, name_of};
use crate::output::{note, print, print_json};

/// The pause between two lists while a change is followed, and between two lines about its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which a node starts and gets its links.
const LINK_TIME: Duration = Duration::from_secs(3);

struct Run {
    members: Members,
    format: Format,
    /// The longest time without progress.
    timeout: Duration,
}

pub async fn run(
    clerk: &Clerk,
    format: Format,
    timeout: Duration,
    command: MemberCommand,
) -> Result<(), Failure> {
    let run = Run { members: clerk.members(), format, timeout };
    run_command(&run, clerk, command).await.map_err(|failure| match failure {
        Failure::Client(error) if error.last().is_some_and(|last| last.detail.contains("unknown method")) => {
            Failure::NoMemberCalls
        }
        other => other,
    })
}

async fn run_command(run: &Run, clerk: &Clerk, command: MemberCommand) -> Result<(), Failure> {
    match command {
        MemberCommand::List { wait } => {
            if wait {
                // An error at this point is not that of a change.
                run.members.list(MembersRequest::default()).await?;
                // A voter that has just started may lack its votes, which shows only over a link.
                let linked_by = Instant::now() + LINK_TIME.min(run.timeout / 2);
                run.follow(|it| is_changing(it) || (!it.link_error.is_empty() && Instant::now() < linked_by))
                    .await?;
            }
            run.list(clerk).await
        }
        MemberCommand::Add { new, learner } => run.add(new, learner, 0).await,
        MemberCommand::Replace { old, new } => run.add(new, false, run.find(&old).await?.node_id).await,
        MemberCommand::Promote { member } => {
            let member = run.find(&member).await?;
            run.change(Change::Promote(member.node_id)).await?;
            run.follow(|it| it.node_id == member.node_id && it.state() != State::Voter).await?;
            run.report("promoted", &run.find(&format!("id={}", member.node_id)).await?, None)
        }
        MemberCommand::Remove { member } => {
            let member = run.find(&member).await?;
            run.change(Change::Remove(member.node_id)).await?;
            run.follow(|it| it.node_id == member.node_id).await?;
            run.report("removed", &member, None)
        }
        MemberCommand::Update { member, urls } => {
            let update = Update { node_id: run.find(&member).await?.node_id, peer_urls: urls.peer_urls };
            run.report("updated", &run.change(Change::Update(update)).await?.0, None)
        }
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

impl Run {
    async fn list(&self, clerk: &Clerk) -> Result<(), Failure> {
        let mut request = MembersRequest { linearizable: true, progress: true };
        let mut members = match clerk.with_timeout(self.timeout / 2).members().list(request).await {
            Err(Error::TryAgain { .. }) => {
                request.linearizable = false;
                let members = clerk.with_timeout(self.timeout / 2).members().list(request).await?;
                note("no quorum answers: this list is that of one node, and may be outdated");
                members
            }
            listed => listed?,
        };
        let mut rates = Rates::default();
        rates.sample(&members, Instant::now());
        if members.iter().any(member_output::is_fetching) {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            members = self.members.list(request).await?;
            rates.sample(&members, Instant::now());
        }
        match self.format {
            Format::Text => print(&member_output::table_of(&members, &rates)),
            Format::Json => members.iter().try_for_each(|it| print_json(&member_output::json_of(it, &rates))),
        }
    }

    async fn add(&self, new: NewMember, learner: bool, replaces: u32) -> Result<(), Failure> {
        let add = Add { name: new.name, peer_urls: new.urls.peer_urls, learner, replaces };
        let given_urls = add.peer_urls.join(",");
        let (member, all) = self.change(Change::Add(add)).await?;
        self.report("added", &member, Some(member_output::start_command(&member, &given_urls, &all)))?;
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
            return Err(Failure::TwoMembers(name.to_owned(), first.node_id, second.node_id));
        }
        meant.pop().ok_or_else(|| Failure::NoMember(name.to_owned()))
    }

    /// Returns the changed member, and all members.
    async fn change(&self, change: Change) -> Result<(MemberInfo, Vec<MemberInfo>), Failure> {
        let response = self.members.change(change).await.map_err(|error| match error {
            Error::ChangeRequest { .. } => Failure::MemberRefused(error),
            _ => error.into(),
        })?;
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
    /// starts is up to the operator, and has no limit.
    async fn follow(&self, is_pending: impl Fn(&MemberInfo) -> bool) -> Result<(), Failure> {
        let (mut rates, mut printed) = (Rates::default(), String::new());
        let (mut last, mut progressed_at) = (Vec::new(), Instant::now());
        let mut print_at = progressed_at + PROGRESS_INTERVAL;
        loop {
            let listed = self.members.list(MembersRequest { linearizable: true, progress: true }).await;
            let stalled = |state| Failure::MemberStalled(self.timeout, state);
            let mut members = listed.map_err(|error| stalled(crate::output::reason_of(&error)))?;
            members.retain(&is_pending);
            if members.is_empty() {
                return Ok(());
            }
            let now = Instant::now();
            if members != last || members.iter().any(|member| !member.started) {
                progressed_at = now;
            }
            if now >= print_at {
                rates.sample(&members, now);
                let lines: Vec<_> = members.iter().map(|it| member_output::line_of(it, &rates)).collect();
                let text = lines.join("; ");
                if now - progressed_at >= self.timeout {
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
        let printed = match self.format {
            Format::Text => {
                let start = start.map(|it| {
                    format!(
                        "Start it with these flags, and the profile and TLS flags of the others:\n  {it}\n"
                    )
                });
                print(&format!("{what} {}\n{}", name_of(member), start.unwrap_or_default()))
            }
            Format::Json => {
                let mut object = member_output::json_of(member, &Rates::default());
                (object["result"], object["start_command"]) = (what.into(), start.into());
                print_json(&object)
            }
        };
        printed.map_err(Failure::after_change)
    }
}
