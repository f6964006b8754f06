//! Cost budgets of the programs, from `budget.txt`.

use std::collections::BTreeMap;

/// The kernels that have a column.
const KERNELS: [&str; 2] = ["6.18.", "7.3."];

/// The most that a program may cost.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Instructions that the verifier looks at, for each of two verifiers. All programs must fit
    /// the same one; a kernel's version does not tell which it has.
    pub verified_insns: [u32; 2],
    /// The time of a run, as the example `budget` measures it.
    pub time_ns: u32,
}

/// The budgets, by the names of the programs. Verifiers count the same program very differently,
/// so a kernel without a column of its own gets the larger budget.
///
/// # Panics
/// A line of the file is not a name and three numbers.
pub fn budgets() -> BTreeMap<&'static str, Budget> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let has_column = KERNELS.iter().any(|series| release.starts_with(series));
    let read = |line: &'static str| {
        let mut words = line.split_whitespace();
        let (name, mut number) = (words.next()?, || words.next()?.parse().ok());
        let verified: [u32; 2] = [number()?, number()?];
        let verified_insns = if has_column { verified } else { [verified[0].max(verified[1]); 2] };
        Some((name, Budget { verified_insns, time_ns: number()? }))
    };
    let lines = include_str!("../budget.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| read(line).unwrap_or_else(|| panic!("budget.txt: not a name and three numbers: {line}"))).collect()
}
