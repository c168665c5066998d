//! Backups, restores and inspections of a cluster with keyspaces.
