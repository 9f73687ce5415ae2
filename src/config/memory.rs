//! The memory budget of a member: the value of `--memory`, or what follows from the machine.

mod cgroup;
mod shares;

use std::fmt;

use crate::error::Fatal;

pub use shares::Shares;

const MIB: u64 = 1 << 20;

/// Minimum budget in bytes.
pub const MIN_MEMORY_BYTES: u64 = 256 * MIB;

/// Assumed memory of a machine that does not report it, in bytes.
const ASSUMED_MACHINE_BYTES: u64 = 4096 * MIB;

/// Bytes of budget that each byte of the largest request needs. A write is copied several times on
/// its way, and the queues must have room for more than one.
const BYTES_PER_REQUEST_BYTE: u64 = 64;

/// Memory budget of a member, and what it follows from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// Value of `--memory` in bytes.
    given: Option<u64>,
    /// Bytes of the machine.
    machine: u64,
    /// Limit of the process's cgroup in bytes, if it is below the machine's memory.
    cgroup: Option<u64>,
}

impl Memory {
    /// Returns the budget of this process, with the value of `--memory` if there is one.
    ///
    /// # Errors
    /// Fails if the given value is below [`MIN_MEMORY_BYTES`].
    pub fn new(given: Option<u64>) -> Result<Self, Fatal> {
        if let Some(bytes) = given.filter(|bytes| *bytes < MIN_MEMORY_BYTES) {
            return Err(Fatal::new(
                format!("--memory is {bytes} bytes"),
                "use at least 256MiB, or 0 to follow the machine; a bare number is bytes",
            ));
        }
        Ok(Self { given, ..Self::derived() })
    }

    /// Returns the budget that follows from the machine and from the cgroup of this process.
    pub fn derived() -> Self {
        let machine = machine_bytes().unwrap_or(ASSUMED_MACHINE_BYTES);
        let cgroup = cgroup::own_limit().filter(|limit| *limit < machine);
        Self { given: None, machine, cgroup }
    }

    /// Returns the budget in bytes, at least [`MIN_MEMORY_BYTES`].
    pub fn bytes(&self) -> u64 {
        let bytes = self.given.map_or(self.derived_bytes(), |given| given.min(self.available()));
        bytes.max(MIN_MEMORY_BYTES)
    }

    /// Returns the budget without `--memory`. A machine is shared with other programs, often with
    /// other members. A cgroup is the member's own, but the page cache of its files counts too.
    fn derived_bytes(&self) -> u64 {
        let of_machine = self.machine / 4;
        self.cgroup.map_or(of_machine, |limit| of_machine.min(limit / 4 * 3))
    }

    fn available(&self) -> u64 {
        self.cgroup.unwrap_or(self.machine)
    }

    /// Returns a warning for each reason why the member may not hold what the operator expects.
    pub(super) fn warnings(&self, max_request_bytes: u64) -> Vec<String> {
        let budget = self.bytes() / MIB;
        let available = self.available() / MIB;
        let owner = if self.cgroup.is_some() { "the cgroup" } else { "the machine" };
        let mut warnings = Vec::new();
        match self.given {
            Some(given) if given > self.available() => warnings.push(format!(
                "--memory is {} MiB, but {owner} has only {available} MiB; lower it",
                given / MIB
            )),
            None if self.derived_bytes() < MIN_MEMORY_BYTES => warnings.push(format!(
                "{owner} has only {available} MiB of memory, and a member may need {budget} MiB \
                 beside the page cache; give it more"
            )),
            _ => {}
        }
        let needed = max_request_bytes.saturating_mul(BYTES_PER_REQUEST_BYTE);
        if needed > self.bytes() {
            warnings.push(format!(
                "requests as large as --max-request-bytes may take the member beyond its {budget} \
                 MiB of memory; raise --memory to {}MiB",
                needed.div_ceil(MIB)
            ));
        }
        warnings
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB, ", self.bytes() / MIB)?;
        if self.given.is_some() {
            return f.write_str("from --memory");
        }
        write!(f, "from the machine's {} MiB", self.machine / MIB)?;
        self.cgroup.map_or(Ok(()), |limit| write!(f, " and the cgroup's {} MiB", limit / MIB))
    }
}

/// Returns the physical memory of the machine in bytes.
fn machine_bytes() -> Option<u64> {
    // SAFETY: sysconf takes a number and returns one.
    let ask = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    ask(libc::_SC_PHYS_PAGES)?.checked_mul(ask(libc::_SC_PAGESIZE)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_follows_the_option_the_cgroup_and_the_machine() {
        for (given, machine, cgroup, budget, warning) in [
            (None, 16_384, None, 4096, ""),
            (None, 262_144, None, 65_536, ""),
            (None, 16_384, Some(512), 384, ""),
            (None, 16_384, Some(15_000), 4096, ""),
            (None, 16_384, Some(256), 256, "the cgroup has only 256 MiB"),
            (None, 512, None, 256, "the machine has only 512 MiB"),
            (Some(256), 16_384, None, 256, ""),
            (Some(12_000), 16_384, None, 12_000, ""),
            (Some(1024), 16_384, Some(512), 512, "--memory is 1024 MiB, but the cgroup has only"),
        ] {
            let memory = Memory {
                given: given.map(|given: u64| given * MIB),
                machine: machine * MIB,
                cgroup: cgroup.map(|limit: u64| limit * MIB),
            };
            assert_eq!(memory.bytes(), budget * MIB, "{memory:?}");
            let warnings = memory.warnings(3 * MIB / 2).concat();
            assert!(warnings.contains(warning), "{memory:?}: {warnings}");
            assert_eq!(warnings.is_empty(), warning.is_empty(), "{memory:?}: {warnings}");
        }
    }

    #[test]
    fn a_budget_below_the_minimum_is_refused() {
        let fatal = Memory::new(Some(MIN_MEMORY_BYTES - 1)).unwrap_err();
        assert!(fatal.to_string().contains("at least 256MiB"), "{fatal}");
        assert_eq!(Memory::new(Some(MIN_MEMORY_BYTES)).unwrap().bytes(), MIN_MEMORY_BYTES);
    }

    #[test]
    fn requests_that_are_too_large_for_the_budget_cause_a_warning() {
        let memory = Memory { given: Some(256 * MIB), machine: 4096 * MIB, cgroup: None };
        assert!(memory.warnings(4 * MIB).is_empty());
        assert!(memory.warnings(16 * MIB).concat().contains("raise --memory to 1024MiB"));
    }
}
