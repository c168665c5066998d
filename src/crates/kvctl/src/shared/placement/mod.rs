//! Follows the moves of shards, and prints dry runs.

pub mod output;
pub mod view;
pub mod zones;

use std::time::{Duration, Instant};

use distribkv_client::wire::v1::placement_move::State;
use distribkv_client::wire::v1::{ChangePlacementResponse, PlacementRequest, PlacementResponse};
use distribkv_client::{Error, ErrorKind};

use super::context::Context;
use super::failure::{Failure, reason_of};
use super::print::note;

/// The pause between two requests while moves are followed, and between two lines about their progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The wait for visible progress while nothing is blocked. A node shows none while it verifies a copy.
const PATIENCE: Duration = Duration::from_secs(600);

/// The failure of a call about placement.
pub fn failure_of(error: Error) -> Failure {
    match error.last() {
        Some(last) if error.is_unknown_call() => {
            let text = format!("{} runs a version before 0.6.0, which lacks this command", last.address);
            Failure::Call(text + ": upgrade the nodes first", error)
        }
        Some(last) if error.kind() == ErrorKind::InvalidRequest => Failure::refused(&last.detail),
        _ => error.into(),
    }
}

pub fn print_dry_run(context: &Context, response: ChangePlacementResponse) -> Result<(), Failure> {
    let (placement, before) = (response.placement.unwrap_or_default(), response.previous_survival);
    let text = || output::text_of_dry_run(&placement, before);
    context.format.print(text, || output::json_of_change(&placement, before, true))
}

/// Waits for a state of the placement, and prints the progress to standard error.
pub async fn follow(
    context: &Context,
    is_done: impl Fn(&PlacementResponse) -> bool,
) -> Result<PlacementResponse, Failure> {
    let stalled = |time: Duration, state: &str| {
        let advice = "The change continues; follow it with `kvctl placement --wait`";
        Failure::unknown(format!("no progress for {time:?}: {state}. {advice}"))
    };
    let (client, patience) = (context.clerk.members(), PATIENCE.max(context.timeout));
    let (mut printed, mut print_at) = (String::new(), Instant::now() + PROGRESS_INTERVAL);
    let (mut progress, mut progressed_at, mut blocked_since) = (None, Instant::now(), None);
    loop {
        let placement = match client.placement(PlacementRequest { linearizable: true, progress: true }).await
        {
            Ok(placement) if is_done(&placement) => return Ok(placement),
            Ok(placement) => placement,
            Err(error @ Error::ChangeRequest { .. }) => return Err(failure_of(error)),
            Err(error) => {
                return Err(stalled(context.timeout, &format!("no quorum answers: {}", reason_of(&error))));
            }
        };
        let (now, text) = (Instant::now(), output::progress_of(&placement));
        let copied: Vec<_> = placement.moves.iter().map(|it| it.bytes_done).collect();
        let current = Some((placement.revision, copied));
        // A member that joins copies the etcd keyspaces, which may take any time.
        if current != progress || placement.members.iter().any(|it| it.state == "joining" && !it.down) {
            (progress, progressed_at, blocked_since) = (current, now, None);
        }
        blocked_since = is_blocked(&placement).then(|| blocked_since.unwrap_or(now));
        if blocked_since.is_some_and(|since| now - since >= context.timeout) {
            return Err(stalled(context.timeout, &text));
        }
        if now - progressed_at >= patience {
            return Err(stalled(patience, &text));
        }
        if now >= print_at && text != printed {
            note(&text);
            (printed, print_at) = (text, now + PROGRESS_INTERVAL);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether no move runs, and something needs an operator or a recovery.
fn is_blocked(placement: &PlacementResponse) -> bool {
    let has_move = |state| placement.moves.iter().any(|it| it.state() == state);
    let mut down = placement.members.iter().filter(|member| member.down);
    let has_obstacle = has_move(State::Blocked)
        || has_move(State::Stuck)
        // A voter without progress is both.
        || placement.pending.iter().any(|text| placement.warnings.contains(text))
        || placement.shards.iter().any(|row| row.leader == 0)
        || down.any(|member| ["joining", "promoting"].contains(&member.state.as_str()));
    has_obstacle && !has_move(State::Running)
}
