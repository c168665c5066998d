//! The exit codes of a node. [`Exit`](super::Exit) describes their causes.

pub const SUCCESS: i32 = 0;
pub const FAILURE: i32 = 1;
pub const USAGE: i32 = 2;
pub const DIRECTORY_IN_USE: i32 = 10;
pub const ADDRESS_IN_USE: i32 = 11;
pub const IO_URING_DENIED: i32 = 12;
pub const LOCKABLE_MEMORY: i32 = 13;
pub const CPU: i32 = 14;
pub const WRONG_DIRECTORY: i32 = 15;
pub const UNKNOWN_FORMAT: i32 = 16;
pub const DAMAGED: i32 = 17;
pub const LOG_WRITE: i32 = 18;
pub const WRONG_CLUSTER: i32 = 19;
pub const LOST_STATE: i32 = 20;
pub const UNFIT: i32 = 21;
pub const LISTED_ELSEWHERE: i32 = 22;
