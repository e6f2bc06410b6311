//! Decides how many worker threads a node uses.

use std::ffi::OsStr;
use std::num::NonZeroUsize;

use super::failure::Failure;

const VARIABLE: &str = "TOKIO_WORKER_THREADS";
/// Each worker keeps freed memory and a Lua state of its own, which `memory_max` does not count.
const DEFAULT_COUNT_MAX: usize = 8;

/// The number that the environment sets, or else [`default_count`].
pub(crate) fn workers() -> Result<usize, Failure> {
    if let Some(text) = std::env::var_os(VARIABLE) {
        return parse_count(&text);
    }
    let allowed = std::thread::available_parallelism().map_or(1, usize::from);
    let cores = rustix::thread::sched_getaffinity(None).map_or(allowed, |cores| cores.count() as usize);
    Ok(default_count(cores, allowed))
}

/// One of the machine's `cores` is left to the journal, the shard files and the application, because a worker that shares its core with
/// these delays the tasks that it has taken. A container's CPU limit may lower the number to `allowed`.
fn default_count(cores: usize, allowed: usize) -> usize {
    cores.saturating_sub(1).min(allowed).clamp(1, DEFAULT_COUNT_MAX)
}

/// Parses the value of the environment variable.
fn parse_count(text: &OsStr) -> Result<usize, Failure> {
    let count = text.to_str().and_then(|text| text.trim().parse::<NonZeroUsize>().ok());
    let why = || format!("{VARIABLE} is {text:?}: give a number from 1 on, or leave it out");
    count.map(usize::from).ok_or_else(|| Failure::Configuration(why()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_core_stays_free_unless_a_cpu_limit_is_lower_anyway() {
        let machines = [(1, 1), (2, 2), (8, 8), (64, 2), (64, 1), (96, 96)];
        assert_eq!(machines.map(|(cores, allowed)| default_count(cores, allowed)), [1, 1, 7, 2, 1, 8]);
    }

    #[test]
    fn an_invalid_thread_count_is_refused_and_the_variable_named() {
        assert!(matches!(parse_count(OsStr::new("3\r")), Ok(3)));
        for text in ["0", "", "500m", "1.5", "-1"] {
            assert!(
                matches!(parse_count(OsStr::new(text)), Err(Failure::Configuration(why)) if why.contains(VARIABLE))
            );
        }
    }
}
