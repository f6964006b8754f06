//! Finds the significant differences between two runs.

use serde::Serialize;
use thiserror::Error;

use crate::noise::Noise;
use crate::pairs::compare_all;
use crate::quantity::number;
use crate::results::Results;
use crate::row::{Row, Settings, describe};
use crate::summary::{CONFIDENCE, Summary};
use crate::table::{Column, render};
use crate::unit::Unit;

/// A comparison of two runs of the same benchmark.
#[derive(Debug, Serialize)]
pub struct Comparison {
    /// Differences in the runs' environments, e.g. the kernel.
    pub conditions: Vec<String>,
    /// The measurements that both runs have.
    pub differences: Vec<Difference>,
    /// The number of measurements that only one run has.
    pub unmatched: usize,
}

/// A measurement of both runs.
#[derive(Debug, Serialize)]
pub struct Difference {
    /// The subject that was measured.
    pub subject: String,
    /// The metric's name.
    pub metric: String,
    /// The metric's unit.
    pub unit: Unit,
    /// The settings of the measurement.
    pub settings: Settings,
    /// The median of the first run.
    pub a: f64,
    /// The median of the second run.
    pub b: f64,
    /// The increase in the second run: the median of the differences between all pairs of samples
    /// (the Hodges-Lehmann estimator).
    pub change: f64,
    /// The lower end of the change's 95 % confidence interval.
    pub low: f64,
    /// The upper end.
    pub high: f64,
    /// The host's noise, as a share of the value.
    pub noise: f64,
    /// The interpretation of the change.
    pub verdict: Verdict,
}

/// The interpretation of a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The second run is worse.
    Worse,
    /// The second run is better.
    Better,
    /// The second run differs, and the unit does not say which is better.
    Changed,
    /// The interval contains zero.
    Same,
    /// The difference is within the noise of the reference subject.
    Noise,
    /// There are too few samples for a conclusion.
    TooFew,
}

impl Verdict {
    /// Whether the difference is significant.
    pub fn is_real(self) -> bool {
        matches!(self, Verdict::Worse | Verdict::Better | Verdict::Changed)
    }

    fn name(self) -> &'static str {
        match self {
            Verdict::Worse => "worse",
            Verdict::Better => "better",
            Verdict::Changed => "changed",
            Verdict::Same => "same",
            Verdict::Noise => "noise",
            Verdict::TooFew => "too few samples",
        }
    }
}

/// Why two runs cannot be compared.
#[derive(Debug, Error)]
pub enum CompareError {
    /// The runs are of different benchmarks.
    #[error(
        "the first is a run of `{a}`, the second of `{b}`: cannot compare different benchmarks"
    )]
    OtherBench {
        /// The first run's benchmark.
        a: String,
        /// The second run's benchmark.
        b: String,
    },
    /// The runs have no settings in common.
    #[error("the runs have no measurement in common: rerun with the same settings")]
    NothingCommon,
}

/// Compares two runs: `b` is better or worse than `a`.
///
/// # Errors
/// [`CompareError`] if the runs have no measurement in common.
pub fn compare(a: &Results, b: &Results) -> Result<Comparison, CompareError> {
    if a.bench != b.bench {
        return Err(CompareError::OtherBench {
            a: a.bench.clone(),
            b: b.bench.clone(),
        });
    }
    let noise = Noise::of([a, b]);
    let same = |ours: &Row, theirs: &Row| {
        (&ours.subject, &ours.metric, ours.unit, &ours.settings)
            == (
                &theirs.subject,
                &theirs.metric,
                theirs.unit,
                &theirs.settings,
            )
    };
    let mut differences = Vec::new();
    for ours in &a.rows {
        let other = b.rows.iter().find(|theirs| same(ours, theirs));
        differences.extend(other.and_then(|theirs| difference(ours, theirs, noise.share(ours))));
    }
    for row in &mut differences {
        if row.verdict.is_real() && Some(&row.subject) == a.reference.as_ref() {
            row.verdict = Verdict::Noise;
        }
    }
    if differences.is_empty() {
        return Err(CompareError::NothingCommon);
    }
    let unmatched = a.rows.len() + b.rows.len() - 2 * differences.len();
    Ok(Comparison {
        conditions: conditions(a, b),
        differences,
        unmatched,
    })
}

/// `None` if one has no samples.
fn difference(a: &Row, b: &Row, noise: f64) -> Option<Difference> {
    let of_a = a.summary()?;
    let of_b = b.summary()?;
    let found = compare_all(&a.samples, &b.samples, |a, b| b - a)?;
    let Summary {
        median: change,
        low,
        high,
        ..
    } = found;
    let verdict = if !found.has_confidence() {
        Verdict::TooFew
    } else if low <= 0.0 && high >= 0.0 {
        Verdict::Same
    } else if change.abs() <= noise * of_a.median.abs() {
        Verdict::Noise
    } else {
        match a.unit.more_is_better() {
            None => Verdict::Changed,
            Some(more) if more == (change > 0.0) => Verdict::Better,
            Some(_) => Verdict::Worse,
        }
    };
    let subject = a.subject.clone();
    let metric = a.metric.clone();
    let settings = a.settings.clone();
    let b = of_b.median;
    let unit = a.unit;
    let a = of_a.median;
    Some(Difference {
        subject,
        metric,
        unit,
        settings,
        a,
        b,
        change,
        low,
        high,
        noise,
        verdict,
    })
}

fn conditions(a: &Results, b: &Results) -> Vec<String> {
    let of = |run: &Results| {
        [
            ("version", run.version.clone()),
            ("kernel", run.host.kernel.clone()),
            ("CPU", run.host.cpu.clone().unwrap_or_default()),
            ("CPUs", run.host.cpus.to_string()),
            ("memory", format!("{} MiB", run.host.memory_mib)),
            ("settings", describe(&run.settings)),
        ]
    };
    let pairs = of(a)
        .into_iter()
        .zip(of(b))
        .filter(|(ours, theirs)| ours != theirs);
    pairs
        .map(|((name, ours), (_, theirs))| format!("{name}: {ours} → {theirs}"))
        .collect()
}

const COLUMNS: [Column<'_>; 9] = [
    Column::Text("VERDICT"),
    Column::Text("SUBJECT"),
    Column::Text("METRIC"),
    Column::Number("A"),
    Column::Number("B"),
    Column::Text("UNIT"),
    Column::Number("CHANGE"),
    Column::Number("INTERVAL"),
    Column::Text("SETTINGS"),
];

impl Comparison {
    /// A table of the significant differences, or of all measurements, the largest change first,
    /// followed by a summary line.
    pub fn table(&self, all: bool) -> String {
        let mut shown: Vec<&Difference> = self
            .differences
            .iter()
            .filter(|row| all || row.verdict.is_real())
            .collect();
        shown.sort_by(|a, b| {
            a.verdict
                .cmp(&b.verdict)
                .then(b.share().abs().total_cmp(&a.share().abs()))
        });
        let mut text = String::new();
        for condition in &self.conditions {
            text.push_str(&format!("The runs differ in {condition}\n"));
        }
        if !shown.is_empty() {
            text.push_str(&render(
                &COLUMNS,
                shown.iter().map(|row| row.cells()).collect(),
            ));
            text.push_str("\n\n");
        }
        text.push_str(&self.sum());
        text
    }

    /// How many measurements differ, and how many would by chance.
    fn sum(&self) -> String {
        let count = |wanted: &dyn Fn(Verdict) -> bool| {
            self.differences
                .iter()
                .filter(|row| wanted(row.verdict))
                .count()
        };
        let compared = self.differences.len() - count(&|verdict| verdict == Verdict::TooFew);
        let mut text = format!(
            "{} of {} measurements differ; by chance alone, up to {:.0} would. {} have too few samples to tell.",
            count(&Verdict::is_real),
            compared,
            (compared as f64 * (1.0 - CONFIDENCE)).ceil(),
            self.differences.len() - compared
        );
        if self.unmatched > 0 {
            text.push_str(&format!(" {} are only in one of the runs.", self.unmatched));
        }
        text
    }
}

impl Difference {
    /// The change as a share of the first run's median.
    fn share(&self) -> f64 {
        if self.a == 0.0 {
            self.change.signum() * f64::INFINITY
        } else {
            self.change / self.a.abs()
        }
    }

    fn cells(&self) -> [String; 9] {
        let percent = |change: f64| format!("{:+.1}", 100.0 * change / self.a.abs());
        let (change, interval) = if self.a == 0.0 {
            (
                number(self.change),
                format!("{} – {}", number(self.low), number(self.high)),
            )
        } else {
            (
                format!("{} %", percent(self.change)),
                format!("{} – {} %", percent(self.low), percent(self.high)),
            )
        };
        let verdict = self.verdict.name().to_owned();
        let unit = self.unit.to_string();
        let [a, b] = [self.a, self.b].map(number);
        [
            verdict,
            self.subject.clone(),
            self.metric.clone(),
            a,
            b,
            unit,
            change,
            interval,
            describe(&self.settings),
        ]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{CompareError, Verdict, compare};
    use crate::{Results, Row, Unit};

    fn run(bench: &str, rows: Vec<Row>) -> Results {
        Results {
            rows,
            reference: Some("direct".to_owned()),
            ..Results::begin("skep", bench, "?")
        }
    }

    fn row(subject: &str, samples: &[f64]) -> Row {
        Row::new(subject, "connect_p50", Unit::Microseconds, samples.to_vec())
    }

    #[test]
    fn only_what_exceeds_intervals_and_noise_is_real() {
        let low = [10.0, 10.1, 10.2, 10.3, 10.4];
        let slower = |factor: f64| low.map(|sample| sample * factor);
        // The machine was 5 % slower in the second run.
        let a = run(
            "dispatch",
            vec![
                row("direct", &low),
                row("iptables", &low),
                row("skep", &low),
                row("few", &low),
            ],
        );
        let b = run(
            "dispatch",
            vec![
                row("direct", &slower(1.05)),
                row("iptables", &slower(1.04)),
                row("skep", &slower(1.5)),
                row("few", &[30.0]),
                row("new", &low),
            ],
        );
        let comparison = compare(&a, &b).unwrap();
        let verdicts: Vec<Verdict> = comparison
            .differences
            .iter()
            .map(|row| row.verdict)
            .collect();
        assert_eq!(
            verdicts,
            [
                Verdict::Noise,
                Verdict::Noise,
                Verdict::Worse,
                Verdict::TooFew
            ]
        );
        let skep = &comparison.differences[2];
        assert_eq!((skep.a, skep.b), (10.2, 10.2 * 1.5));
        assert!(
            (skep.change - 5.1).abs() < 0.11 && skep.low < skep.change && skep.change < skep.high,
            "{skep:?}"
        );
        assert_eq!(
            compare(&b, &a).unwrap().differences[2].verdict,
            Verdict::Better
        );
        assert!(
            comparison
                .table(false)
                .contains("1 of 3 measurements differ")
        );
        assert_eq!(comparison.unmatched, 1);
    }

    #[test]
    fn runs_without_common_measurements_are_rejected() {
        let a = run("dispatch", vec![row("skep", &[1.0])]);
        let other = compare(&a, &run("smoke", vec![row("skep", &[1.0])])).unwrap_err();
        assert!(matches!(&other, CompareError::OtherBench { b, .. } if b == "smoke"));
        let none = compare(
            &a,
            &run("dispatch", vec![row("skep", &[1.0]).with("services", 1)]),
        )
        .unwrap_err();
        assert!(matches!(none, CompareError::NothingCommon));
    }

    proptest! {
        /// A measurement is never better or worse than itself, whatever its samples are.
        #[test]
        fn a_run_does_not_differ_from_itself(samples in prop::collection::vec(-1e6..1e6, 1..60)) {
            let a = run("dispatch", vec![row("skep", &samples)]);
            prop_assert!(!compare(&a, &a).unwrap().differences[0].verdict.is_real());
        }
    }
}
