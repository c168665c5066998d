//! The position of an engine's thread among all of them, which determines its share of the load.

/// One of the threads that generate load.
#[derive(Clone, Copy, Debug)]
pub struct EngineThread {
    /// From 0 to `threads - 1`.
    pub number: usize,
    /// The number of threads of the run.
    pub threads: usize,
}

impl EngineThread {
    /// The thread of a single-threaded run.
    #[cfg(test)]
    pub const ONLY: Self = Self { number: 0, threads: 1 };
}
