//! Detects an old copy of a data directory, which lacks votes and entries that its node has acknowledged.
//!
//! Counting starts is not enough, because a copy reaches any count if it is restarted often enough. So each
//! node records the last accepted start X of each peer, and accepts only X and its descendants:
//!
//! ```text
//! hello of start X, or with predecessor X ──► recorded, then welcomed
//! any other hello ──► refusal with X ─┬─ X is an ancestor: the refuser missed starts ──► hello naming X
//!                                     └─ X is unknown: the sender is an old copy ──► marked, exits
//! ```
//!
//! A node takes no vote or acknowledgement from a process before it has recorded its start, and a copy from
//! before that start cannot know the id. One refusal is therefore proof, and needs no majority. Starts of a
//! node that may not vote yet are recorded too, because it votes later over the same links.
//!
//! A copy is not detected:
//! - by a node that has met none of the starts since the copy was made, or has lost its record of them;
//! - if it was made while the node ran, and no start followed: it has the latest id;
//! - with a probability of 2⁻²⁰, if it draws the same id.
//!
//! Pure.

use distribkv_log::metadata::starts::{Ancestors, PeerStart};

use super::hello::{Hello, Rejection};

/// The reason to refuse a hello, given the last accepted start of its node.
pub(super) fn check(recorded: Option<PeerStart>, hello: &Hello) -> Option<Rejection> {
    // A recovered directory descends from no earlier start.
    let applies =
        |it: &PeerStart| it.of.directory == hello.directory && it.of.recovered_at >= hello.recovered_at;
    let newest = recorded.filter(applies)?.start;
    let theirs = hello.incarnation;
    let is_descendant = theirs > newest && hello.predecessor == newest;
    (theirs != newest && !is_descendant).then_some(Rejection::Incarnation { newest, theirs })
}

/// The hello for a second attempt, if `hello` was refused only because the peer has missed starts.
#[must_use]
pub fn second_hello(hello: Hello, rejection: Rejection, ancestors: &Ancestors) -> Option<Hello> {
    let Rejection::Incarnation { newest, .. } = rejection else { return None };
    ancestors.include(newest).then_some(Hello { predecessor: newest, ..hello })
}
