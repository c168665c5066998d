//! Maps a gRPC status to the outcome of an attempt, by the rules at the top of `kv.proto`. Pure.
//!
//! Invariants:
//! - A status without the trailer of distribKV was made by a library or a proxy, so the attempt counts as
//!   lost.
//! - Only UNAVAILABLE, INVALID_ARGUMENT, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, UNAUTHENTICATED and
//!   PERMISSION_DENIED guarantee "not executed". With any other code, or the reason OUTCOME_UNKNOWN,
//!   the outcome is unknown.

use std::time::Duration;

use distribkv_base::ids::NodeId;
use prost::Message as _;

use crate::error::{ErrorKind, Reason};
use crate::message::{AttemptId, Event, Refusal};
use crate::wire::v1;

/// The name of the trailer that carries a [`v1::Error`].
pub const TRAILER: &str = "distribkv-error-bin";

/// Messages of nodes are truncated to this number of characters.
const DETAIL_MAX: usize = 500;

const INVALID_ARGUMENT: i32 = 3;
const PERMISSION_DENIED: i32 = 7;
const RESOURCE_EXHAUSTED: i32 = 8;
const FAILED_PRECONDITION: i32 = 9;
const UNAVAILABLE: i32 = 14;
const UNAUTHENTICATED: i32 = 16;

/// The outcome of an attempt, as its status defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Not executed.
    Refused(Refusal),
    /// The node does not know whether the attempt was or will be executed.
    Unknown {
        /// The leader that the node named, if any.
        leader: Option<NodeId>,
        /// The message of the node.
        detail: String,
    },
    /// No node answered.
    Lost {
        /// The message of the library or proxy.
        detail: String,
    },
}

impl Verdict {
    /// The end of an attempt with this outcome.
    #[doc(hidden)]
    #[must_use]
    pub fn event<A>(self, attempt: AttemptId) -> Event<A> {
        match self {
            Self::Refused(refusal) => Event::Refused { attempt, refusal },
            Self::Unknown { leader, detail } => Event::Unknown { attempt, leader, detail },
            Self::Lost { detail } => Event::Lost { attempt, detail },
        }
    }
}

/// Maps a status, given by its code, its message and the bytes of its trailer [`TRAILER`].
#[must_use]
pub fn judge(code: i32, text: &str, trailer: Option<&[u8]>) -> Verdict {
    let Some(Ok(error)) = trailer.map(v1::Error::decode) else {
        return Verdict::Lost { detail: detail_of(text) };
    };
    judge_error(code, text, &error)
}

/// Maps the error of a node. `text` stands in for an empty message.
pub(crate) fn judge_error(code: i32, text: &str, error: &v1::Error) -> Verdict {
    let leader = (error.leader != 0).then_some(NodeId(error.leader));
    let detail = detail_of(if error.message.is_empty() { text } else { &error.message });
    match reason_of(code, error.reason()) {
        Some(reason) => {
            let retry_after = (error.retry_after_ms > 0).then(|| Duration::from_millis(error.retry_after_ms));
            Verdict::Refused(Refusal {
                reason,
                leader,
                retry_after,
                detail: ErrorKind::label(code.into(), detail),
            })
        }
        None => Verdict::Unknown { leader, detail },
    }
}

/// Why an attempt was not executed. `None` means that the outcome is unknown.
fn reason_of(code: i32, reason: v1::Reason) -> Option<Reason> {
    let unnamed = match code {
        UNAVAILABLE => Reason::Unavailable,
        RESOURCE_EXHAUSTED => Reason::Overloaded,
        INVALID_ARGUMENT | FAILED_PRECONDITION | UNAUTHENTICATED | PERMISSION_DENIED => Reason::Invalid,
        _ => return None,
    };
    match reason {
        v1::Reason::Unspecified => Some(unnamed),
        v1::Reason::NotLeader => Some(Reason::NotLeader),
        v1::Reason::NoLeader => Some(Reason::NoLeader),
        v1::Reason::SessionExpired => Some(Reason::SessionExpired),
        v1::Reason::SequenceForgotten => Some(Reason::SequenceForgotten),
        v1::Reason::SequenceReused => Some(Reason::SequenceReused),
        v1::Reason::OutcomeUnknown => None,
        v1::Reason::Overloaded => Some(Reason::Overloaded),
        v1::Reason::DiskFull => Some(Reason::DiskFull),
        v1::Reason::Damaged => Some(Reason::Damaged),
        v1::Reason::Limit => Some(Reason::Limit),
        v1::Reason::CrossShard => Some(Reason::CrossShard),
        v1::Reason::ShuttingDown => Some(Reason::ShuttingDown),
    }
}

/// Truncates a message and puts it on one line.
pub(crate) fn detail_of(text: &str) -> String {
    text.chars().take(DETAIL_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trailer(reason: v1::Reason, leader: u32) -> Vec<u8> {
        let error =
            v1::Error { code: 0, message: "said".into(), reason: reason.into(), leader, retry_after_ms: 7 };
        error.encode_to_vec()
    }

    #[test]
    fn a_status_without_the_trailer_means_lost() {
        for code in 0..=16 {
            assert_eq!(judge(code, "x", None), Verdict::Lost { detail: "x".into() });
            assert_eq!(judge(code, "x", Some(&[0xff])), Verdict::Lost { detail: "x".into() });
        }
    }

    #[test]
    fn only_six_codes_mean_not_executed() {
        let bytes = trailer(v1::Reason::NotLeader, 2);
        for code in 0..=17 {
            let refused = matches!(judge(code, "", Some(&bytes)), Verdict::Refused(_));
            assert_eq!(refused, [3, 7, 8, 9, 14, 16].contains(&code), "code {code}");
        }
        let unknown = Verdict::Unknown { leader: None, detail: "said".into() };
        assert_eq!(judge(UNAVAILABLE, "", Some(&trailer(v1::Reason::OutcomeUnknown, 0))), unknown);
    }

    #[test]
    fn every_reason_of_the_protocol_is_mapped() {
        let reasons = [
            (v1::Reason::NotLeader, Reason::NotLeader),
            (v1::Reason::NoLeader, Reason::NoLeader),
            (v1::Reason::SessionExpired, Reason::SessionExpired),
            (v1::Reason::SequenceForgotten, Reason::SequenceForgotten),
            (v1::Reason::SequenceReused, Reason::SequenceReused),
            (v1::Reason::Overloaded, Reason::Overloaded),
            (v1::Reason::DiskFull, Reason::DiskFull),
            (v1::Reason::Damaged, Reason::Damaged),
            (v1::Reason::Limit, Reason::Limit),
            (v1::Reason::CrossShard, Reason::CrossShard),
            (v1::Reason::ShuttingDown, Reason::ShuttingDown),
        ];
        for (sent, expected) in reasons {
            let Verdict::Refused(refusal) = judge(UNAVAILABLE, "", Some(&trailer(sent, 0))) else {
                panic!("{sent:?} with UNAVAILABLE means not executed")
            };
            assert_eq!(refusal.reason, expected, "{sent:?}");
        }
    }

    #[test]
    fn a_refusal_keeps_the_details_of_the_node() {
        let refusal = Refusal {
            reason: Reason::NotLeader,
            leader: Some(NodeId(2)),
            retry_after: Some(Duration::from_millis(7)),
            detail: "said".into(),
        };
        let bytes = trailer(v1::Reason::NotLeader, 2);
        assert_eq!(judge(UNAVAILABLE, "", Some(&bytes)), Verdict::Refused(refusal));
    }

    #[test]
    fn an_unknown_reason_is_derived_from_the_code() {
        let error = v1::Error { reason: 999, ..v1::Error::default() }.encode_to_vec();
        for (code, reason) in [(14, Reason::Unavailable), (8, Reason::Overloaded), (3, Reason::Invalid)] {
            let verdict = judge(code, "a\nb", Some(&error));
            assert_eq!(verdict, Verdict::Refused(Refusal { detail: "a b".into(), ..Refusal::of(reason) }));
        }
    }
}
