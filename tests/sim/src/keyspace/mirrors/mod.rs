//! Mirrors the etcd keyspace into a created one, and switches between the two again and again.
//!
//! The clients of [`keyspace`](crate::keyspace) use both sides, and their checks see one history. So the
//! mirror equals the source at each revision that is read, a switch loses no acknowledged write, no
//! linearizable read is stale, no lease ends early, and a watcher that moves misses and repeats no event.
//! A forced promotion is a jump in that history, back to the keys of the mirror's last revision. A restore
//! of the source is a jump back to the keys of its backup.
//!
//! | module | content |
//! |---|---|
//! | `actor` | the calls of a procedure: interrupted at any point, delayed and repeated |
//! | `runner` | loads and follows, as `kvctl mirror run` does; two run at once |
//! | `operator` | fences, unfences and promotes; two run at once |
//! | `restore` | takes the source back to a backup |
//! | `users` | clients that read the mirror, and that reuse the id of a lease |
//!
//! Further checks:
//! - The two sides never serve at the same time. A source is fenced only while its mirror shows that.
//! - A mirror is promoted without force only with the revision and the leases of a fenced source.
//! - A forced promotion continues above all revisions of the source.
//! - A mirror refuses the commands of an earlier epoch, and reports no mismatch and no other history.
//! - A mirror does not load by itself while it has a put that its source has lost.
//! - After healing, one side serves, and the other follows it at the same revision.

mod actor;
mod operator;
mod restore;
mod runner;
mod users;

use std::rc::Rc;

use super::context::{Client, Context};
use super::{clients, watchers};

/// Starts all clients of a run with a mirror.
pub(super) fn start(context: &Rc<Context>) {
    for _ in 0..2 {
        Client::spawn(context, clients::read_and_write);
        Client::spawn(context, watchers::watch);
    }
    Client::spawn(context, clients::hold_leases);
    Client::spawn(context, clients::archive);
    Client::spawn(context, users::read_mirror);
    Client::spawn(context, users::reuse_leases);
    Client::spawn(context, runner::run);
    Client::spawn(context, runner::interfere);
    Client::spawn(context, operator::operate);
    Client::spawn(context, operator::interfere);
}
