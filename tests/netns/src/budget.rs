//! Cost budgets of the programs, from `budget.txt`.

use std::collections::BTreeMap;

/// The most that a program may cost.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Instructions that the verifier looks at.
    pub verified_insns: u32,
    /// The time of a run, as the example `budget` measures it; 0 if it does not.
    pub time_ns: u32,
}

/// The budgets, by the names of the programs.
///
/// # Panics
/// A line of the file is not a name and two numbers.
pub fn budgets() -> BTreeMap<&'static str, Budget> {
    let read = |line: &'static str| {
        let mut words = line.split_whitespace();
        let name = words.next()?;
        let mut number = || words.next()?.parse().ok();
        Some((
            name,
            Budget {
                verified_insns: number()?,
                time_ns: number()?,
            },
        ))
    };
    let lines = include_str!("../budget.txt")
        .lines()
        .filter(|line| !line.starts_with('#'));
    lines
        .map(|line| {
            read(line).unwrap_or_else(|| panic!("budget.txt: not a name and two numbers: {line}"))
        })
        .collect()
}
