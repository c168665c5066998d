//! The start of a replica from its durable state, and the checks of that state.

use std::sync::Arc;

use crate::copying::Copying;
use crate::election::Timer;
use crate::membership::Members;
use crate::recovering::Recovery;
use crate::snapshot::recovered_log;
use crate::writes::Writes;
use crate::{Config, Outbox, Raft, RecoverError, Recovered, RoleState, Standing, TERM_MAX, Willingness};

impl Raft {
    /// Starts a replica from its recovered log, with nothing applied beyond the table. `jitter` is a random
    /// number.
    ///
    /// # Errors
    /// The recovered state is inconsistent, so durable data was lost.
    pub fn new(config: Config, recovered: Recovered, jitter: u32) -> Result<Self, RecoverError> {
        config.check();
        check_membership(&config, &recovered)?;
        check_recovered(&recovered)?;
        let (log, restart) = recovered_log(&recovered)?;
        let Recovered { hard_state, standing, table, fragments, membership, .. } = recovered;
        let members = Members::new(&config, membership);
        let commit = hard_state.commit.max(table.0).min(log.last_index());
        let recovery = Recovery::new(&config, standing);
        let term =
            recovery.term_at_least(hard_state.term, &log).max(members.durable.configuration.stamp.term);
        let timer = Timer::new(&config, term, jitter, members.is_only_voter(config.id));
        let mut raft = Self {
            config: Arc::new(config),
            term,
            // A vote is valid only in the term in which it was cast.
            vote: if term == hard_state.term { hard_state.vote } else { None },
            commit,
            log,
            writes: Writes::new(hard_state.term, hard_state.vote, recovery.standing_at_start()),
            role: RoleState::Follower { leader: None },
            timer,
            now_tick: 0,
            verified: commit,
            round: 0,
            read_rounds_max: crate::reads::ROUNDS_MAX,
            willingness: Willingness::Willing,
            offered: None,
            recovery,
            copying: Copying::new(fragments),
            members,
            out: Outbox { hard_state, restart, ..Outbox::default() },
        };
        if raft.members.rules_out_recovery(&raft.config) {
            raft.become_new_replica();
        }
        raft.ask_terms();
        Ok(raft)
    }
}

/// Checks that a recovered log is consistent.
fn check_recovered(recovered: &Recovered) -> Result<(), RecoverError> {
    let Recovered { hard_state, standing, table, terms, last_index, .. } = recovered;
    let is_whole = *standing == Standing::Whole;
    let ascends = terms.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1);
    let first_is_valid = terms.first().is_none_or(|first| first.0.0 > 0 && first.1.0 > 0);
    let last_is_valid = terms.last().is_none_or(|last| last.0 <= *last_index);
    let table_is_valid = (table.0.0 == 0) == (table.1.0 == 0);
    if !ascends || !first_is_valid || !last_is_valid || !table_is_valid {
        return Err(RecoverError::TermsDisordered);
    }
    let last_term = terms.last().map_or(table.1, |last| last.1.max(table.1));
    let term = hard_state.term;
    let is_forgetful = matches!(standing, Standing::Forgetful { .. });
    if (term < last_term && !is_forgetful) || term.max(last_term) >= TERM_MAX {
        return Err(RecoverError::TermBehindLog { term, last_term });
    }
    let last_index = table.0.max(*last_index);
    if hard_state.commit > last_index && is_whole {
        return Err(RecoverError::CommitBeyondLog { commit: hard_state.commit, last_index });
    }
    Ok(())
}

/// Checks that a replica knows its group, and has a peer if it needs one.
fn check_membership(config: &Config, recovered: &Recovered) -> Result<(), RecoverError> {
    let Recovered { hard_state, standing, membership, .. } = recovered;
    let is_forgetful = matches!(standing, Standing::Forgetful { .. });
    let changed = membership.as_ref().map(|known| &known.configuration).filter(|it| it.stamp.version > 0);
    let is_founder = config.voters.contains(&config.id) && membership.is_none();
    let is_first = membership.as_ref().is_none_or(|known| known.replica.0 == 0);
    let term_max = if is_forgetful { TERM_MAX } else { hard_state.term };
    if changed.is_some_and(|it| !it.is_valid_in(term_max))
        || !(is_founder || is_forgetful || membership.is_some())
    {
        return Err(RecoverError::MembershipInvalid);
    }
    let is_alone = changed.map_or(config.voters == [config.id] && is_first, |configuration| {
        configuration.members.iter().all(|member| member.node == config.id)
    });
    // A forgetful replica may have lost a later configuration, with more members.
    if is_alone && *standing != Standing::Whole && !(is_forgetful && membership.is_some()) {
        return Err(RecoverError::Alone);
    }
    match hard_state.vote.filter(|vote| is_founder && !config.voters.contains(vote)) {
        Some(vote) => Err(RecoverError::VoteUnknown(vote)),
        None => Ok(()),
    }
}
