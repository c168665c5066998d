//! Makes the writes of a decided command, in steps.
//!
//! The keys of a [`Sweep`] are read again here, one step's worth at a time. The second scan finds the keys
//! that the plan has counted, in the same order: only this command has written since, it has removed the keys
//! that the plan passed over, and it puts no key into a range that it deletes.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use super::entries::current_key;
use super::meter::Meter;
use super::plan::{Plan, Planned, Sweep, Swept, Write};
use super::reader::{Reader, Stop};
use super::request::LeaseId;
use super::store::Store;
use crate::engine::BlockSource;
use crate::engine::held::Held;

/// The remaining writes of a revision.
pub(super) struct Writing {
    planned: VecDeque<Planned>,
    /// The number of their keys.
    left: usize,
    /// Whether its deletes may take far more memory than the requests of clients that cause them.
    is_bulk: bool,
    /// The lease that ends after the writes.
    revoked: Option<LeaseId>,
    /// The cost of its steps so far.
    pub(super) cost: usize,
}

impl Writing {
    pub(super) fn new(plan: Plan, revoked: Option<LeaseId>) -> Self {
        let left = plan.len();
        Self { planned: plan.into_writes(), left, is_bulk: left > 1 || revoked.is_some(), revoked, cost: 0 }
    }

    /// Continues the writes.
    pub(super) fn run(
        &mut self,
        store: &mut Store,
        source: &mut dyn BlockSource,
        held: &mut Held,
        budget: usize,
    ) -> Result<(), Stop> {
        let cost_max = self.cost + budget;
        while let Some(planned) = self.planned.pop_front() {
            match planned {
                Planned::Write(mut write) if write.lacks_value() => {
                    if let Err(stop) =
                        write.load_kept(&mut Reader::new(store.readable(), source, held, budget))
                    {
                        self.planned.push_front(Planned::Write(write));
                        return Err(stop);
                    }
                    store.layers.active.bulk_bytes += write.memory_bytes();
                    self.write(store, write);
                }
                Planned::Write(write) => self.write(store, write),
                Planned::Sweep(mut sweep) => {
                    let result = self.sweep(&mut sweep, store, source, held, cost_max - self.cost);
                    if sweep.left > 0 {
                        assert!(result.is_err(), "{} keys of a delete are missing", sweep.left);
                        self.planned.push_front(Planned::Sweep(sweep));
                        return result;
                    }
                }
            }
            if self.cost >= cost_max && self.left > 0 {
                return Err(Stop::Budget);
            }
        }
        if let Some(lease) = self.revoked {
            store.ledger.leases.remove(lease);
        }
        Ok(())
    }

    /// Deletes the next keys of a sweep. It stops unless the scan has reached its end.
    fn sweep(
        &mut self,
        sweep: &mut Sweep,
        store: &mut Store,
        source: &mut dyn BlockSource,
        held: &mut Held,
        budget: usize,
    ) -> Result<(), Stop> {
        let reader = &mut Reader::new(store.readable(), source, held, budget);
        let (mut scan, mut writes) = (sweep.scan.clone(), Vec::new());
        let mut add = |write: Write| {
            let cost = write.step_cost();
            writes.push(write);
            cost
        };
        let result = match &sweep.keys {
            // The unfinished revision is read, so that the deleted keys are absent.
            Swept::Range(keys) => scan
                .keys(reader, keys, store.ledger.revision.next(), &mut Meter::default(), |visit, _| {
                    Ok(ControlFlow::Continue(add(Write::of_delete(visit.key, visit.version()))))
                })
                .map(drop),
            Swept::Lease(lease) => scan.attached(reader, *lease, |reader, key| {
                if let Some(found) = reader.get(&current_key(key))? {
                    reader.spend(add(Write::of_delete(key, found.version())));
                }
                Ok(())
            }),
        };
        if store.layers.is_lost() {
            return Err(Stop::IndexLost);
        }
        assert!(writes.len() <= sweep.left, "a delete finds {} keys of {}", writes.len(), sweep.left);
        sweep.left -= writes.len();
        sweep.scan = scan;
        for write in writes {
            self.write(store, write);
        }
        result
    }

    fn write(&mut self, store: &mut Store, write: Write) {
        self.cost += write.step_cost();
        self.left -= 1;
        if self.is_bulk && write.new.is_none() {
            store.layers.active.bulk_bytes += write.memory_bytes();
        }
        // Only the last write moves the revision, so queries between two steps see none of the writes.
        store.write(write, self.left == 0);
    }
}
