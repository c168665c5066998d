//! Chooses the CPUs of a node's executors from `--cores` and from the CPUs that this process may use.
//!
//! | `--cores` | CPUs of pinned executors | number of unpinned executors |
//! |---|---|---|
//! | `auto` | every allowed CPU, but no more of them than the cgroup's CPU quota covers | the same number |
//! | `N` | the first N allowed CPUs; exit code 14 if there are fewer | N |
//! | `LIST` | the listed CPUs; exit code 14 if one of them is not allowed | the length of the list |
//!
//! If a CPU quota covers fewer CPUs than are allowed, only a `LIST` pins. The allowed CPUs are then shared
//! with other containers, and all nodes of the host would choose the same ones. The same holds in a pod of
//! Kubernetes that may use every CPU of its host.
//!
//! The kernel would let a process leave the CPU affinity that `taskset` has set. This module respects it,
//! because it was set on purpose.

use distribkv::host::exit::Exit;
use distribkv_cluster::config::{Cores, Settings};
use distribkv_env::executor::{CorePlacement, ExecutorError};
use distribkv_env::os::cpu;

/// The number of cores that a node with these settings runs on.
pub fn cores_of(settings: &Settings) -> Result<u32, Exit> {
    let cores = configured_cores(settings)?;
    let allowed = AllowedCpus::of_this_process()?;
    Ok(u32::try_from(allowed.executors(&cores)).expect("validated to be few"))
}

/// The placement of each executor of a node with these settings.
pub fn placements(settings: &Settings) -> Result<Vec<CorePlacement>, Exit> {
    let cores = configured_cores(settings)?;
    let allowed = AllowedCpus::of_this_process()?;
    if !settings.node.pin {
        return Ok(vec![CorePlacement::Anywhere; allowed.executors(&cores)]);
    }
    let is_shared = allowed.are_shared() && !matches!(cores, Cores::List(_));
    let cpus = allowed.choose(cores).map_err(|reason| Exit::Executor(ExecutorError::Cpu(reason)))?;
    if is_shared {
        return Ok(vec![CorePlacement::Anywhere; cpus.len()]);
    }
    Ok(cpus.into_iter().map(CorePlacement::Pinned).collect())
}

/// The number of CPUs of the host, or 0 if that is unknown.
pub fn online_cpus() -> usize {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    text.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count()
}

fn configured_cores(settings: &Settings) -> Result<Cores, Exit> {
    settings.node.cores().map_err(|invalid| Exit::Usage(invalid.to_string()))
}

/// The CPUs that a process may use.
struct AllowedCpus {
    /// Its CPU affinity.
    cpus: Vec<usize>,
    /// The number of CPUs that its CPU quota covers, which may be lower in a container.
    quota: usize,
}

impl AllowedCpus {
    fn of_this_process() -> Result<Self, Exit> {
        let failed = |source| Exit::Io { what: "reading the CPU affinity of this process".into(), source };
        let cpus = cpu::allowed().map_err(failed)?;
        let quota = std::thread::available_parallelism().map_or(cpus.len(), usize::from);
        Ok(Self { cpus, quota })
    }

    /// Whether other containers run on the same CPUs. A kubelet never reserves all CPUs for one pod.
    fn are_shared(&self) -> bool {
        let is_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        self.quota < self.cpus.len() || (is_pod && self.cpus.len() >= online_cpus())
    }

    /// The number of executors.
    fn executors(&self, cores: &Cores) -> usize {
        match cores {
            Cores::Auto => self.cpus.len().min(self.quota).min(Cores::MAX as usize),
            Cores::Count(count) => *count as usize,
            Cores::List(list) => list.len(),
        }
    }

    /// The CPUs that the executors are pinned to, or the reason why `--cores` cannot be satisfied.
    fn choose(&self, cores: Cores) -> Result<Vec<usize>, String> {
        let count = self.executors(&cores);
        let allowed = || format!("this process may use {} ({})", self.cpus.len(), ranges(&self.cpus));
        match cores {
            Cores::Auto => Ok(self.cpus[..count].to_vec()),
            Cores::Count(_) if count <= self.cpus.len() => Ok(self.cpus[..count].to_vec()),
            Cores::Count(_) => Err(format!("--cores requests {count} CPUs, but {}", allowed())),
            Cores::List(list) => {
                let (usable, others): (Vec<usize>, Vec<usize>) =
                    list.into_iter().map(|cpu| cpu as usize).partition(|cpu| self.cpus.contains(cpu));
                if others.is_empty() {
                    return Ok(usable);
                }
                Err(format!("CPU {} of --cores is not available: {}", ranges(&others), allowed()))
            }
        }
    }
}

/// Formats ascending numbers like the value of `--cores`: `0,2,4-7`.
fn ranges(numbers: &[usize]) -> String {
    let runs = numbers.chunk_by(|before, next| before + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        [..] => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executors_are_pinned_to_allowed_cpus() {
        let on = |cores: &str, quota| {
            let allowed = AllowedCpus { cpus: vec![1, 4, 5, 6, 9], quota };
            allowed.choose(Cores::parse(cores).expect("well formed"))
        };
        assert_eq!(on("auto", 5), Ok(vec![1, 4, 5, 6, 9]));
        assert_eq!(on("auto", 2), Ok(vec![1, 4]), "a quota of two");
        assert_eq!(on("3", 2), Ok(vec![1, 4, 5]), "an explicit number may exceed the quota");
        assert_eq!(on("4-5,9", 2), Ok(vec![4, 5, 9]));
        let allowed = "this process may use 5 (1,4-6,9)";
        assert_eq!(on("6", 8), Err(format!("--cores requests 6 CPUs, but {allowed}")));
        assert_eq!(on("0-4,7", 8), Err(format!("CPU 0,2-3,7 of --cores is not available: {allowed}")));
    }

    #[test]
    fn unpinned_executors_may_outnumber_the_allowed_cpus() {
        let count = |cores: &str, quota| {
            let allowed = AllowedCpus { cpus: vec![1, 4, 5], quota };
            allowed.executors(&Cores::parse(cores).expect("well formed"))
        };
        assert_eq!((count("auto", 8), count("auto", 2), count("6", 2), count("0-3", 1)), (3, 2, 6, 4));
    }
}
