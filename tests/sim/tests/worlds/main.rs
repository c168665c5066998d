//! Whole clusters in the simulator: scenarios with fixed steps, and random runs with faults.

mod damaged_logs;
mod disk_full;
mod failover;
mod full_heap;
mod groups;
mod health;
mod identity;
mod idle_log;
#[cfg(debug_assertions)]
mod instances;
mod large_copies;
mod leases;
mod links;
mod log_holds;
mod long_reads;
mod many_groups;
#[cfg(debug_assertions)]
mod members;
#[cfg(debug_assertions)]
mod mistakes;
#[cfg(debug_assertions)]
mod old_copies;
#[cfg(debug_assertions)]
mod placed_backup;
#[cfg(debug_assertions)]
mod placement;
#[cfg(debug_assertions)]
mod planted;
#[cfg(debug_assertions)]
mod repairs;
#[cfg(debug_assertions)]
mod scenarios;
mod overload;
mod own_writes;
mod queues;
mod seeds;
mod sleep;
mod snapshot_limits;
mod spills;
mod stalled_cores;
mod storage;
#[cfg(debug_assertions)]
mod stored_answers;
mod strangers;
mod tenants;
mod two_runs;
mod upgrade;
mod watch_hub;
mod two_keyspaces;
