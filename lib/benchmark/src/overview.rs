//! The main results of a run on one screen, with the subjects side by side.

use std::collections::BTreeMap;

use crate::noise::Noise;
use crate::quantity::number;
use crate::row::{Settings, describe};
use crate::table::{Column, confident_ratio, render_cells, table};
use crate::{Plot, PlotKind, Results, Row};

/// One line for each plot, at its largest settings, with the ratio of `subject` to `peer`. If the
/// run lacks `peer`, its baseline takes that place. A run without plots is shown as a [`table`].
pub fn overview(results: &Results, subject: &str, peer: &str) -> String {
    let lines: Vec<Vec<&Row>> = results
        .plots
        .iter()
        .filter_map(|plot| largest(results, plot))
        .collect();
    let mut subjects: Vec<&str> = Vec::new();
    for row in lines.iter().flatten() {
        subjects
            .extend((!subjects.contains(&row.subject.as_str())).then_some(row.subject.as_str()));
    }
    if subjects.is_empty() {
        return table(results);
    }
    subjects.sort_by_key(|name| Some(*name) != results.baseline.as_deref());
    let peer = if subjects.contains(&peer) {
        peer
    } else {
        results.baseline.as_deref().unwrap_or(peer)
    };
    let mut common = lines
        .iter()
        .flatten()
        .next()
        .map(|row| row.settings.clone())
        .unwrap_or_default();
    common.retain(|name, value| {
        lines
            .iter()
            .flatten()
            .all(|row| row.settings.get(name) == Some(value))
    });
    let noise = Noise::of([results]);
    let cells = |rows: &Vec<&Row>| {
        let first = rows.first()?;
        let of = |name: &str| rows.iter().copied().find(|row| row.subject == name);
        let own: Settings = first
            .settings
            .clone()
            .into_iter()
            .filter(|(name, _)| !common.contains_key(name))
            .collect();
        let median = |name: &&str| {
            of(name)
                .and_then(Row::summary)
                .map_or("-".to_owned(), |it| number(it.median))
        };
        let compared = of(subject)
            .zip(of(peer))
            .and_then(|(ours, theirs)| verdict(ours, theirs, noise.share(ours)));
        let medians = [first.metric.clone(), first.unit.to_string()]
            .into_iter()
            .chain(subjects.iter().map(median));
        Some(
            medians
                .chain(compared.unwrap_or_default())
                .chain([describe(&own)])
                .collect(),
        )
    };
    let last = [
        Column::Number("RATIO"),
        Column::Text("VERDICT"),
        Column::Text("SETTINGS"),
    ];
    let medians = subjects.iter().map(|name| Column::Number(name));
    let columns: Vec<_> = [Column::Text("METRIC"), Column::Text("UNIT")]
        .into_iter()
        .chain(medians)
        .chain(last)
        .collect();
    format!(
        "{}\n\nMedians{}{}. RATIO is {subject} over {peer}; ≈ where the difference is not certain.\n\
         -o wide shows all {} measurements.",
        render_cells(&columns, lines.iter().filter_map(cells).collect()),
        if common.is_empty() { "" } else { " at " },
        describe(&common),
        results.rows.len(),
    )
}

/// The rows of a plot whose numeric settings are the largest. Of quantiles, that is the 99th.
fn largest<'a>(results: &'a Results, plot: &Plot) -> Option<Vec<&'a Row>> {
    let metric = format!(
        "{}{}",
        plot.metric,
        if plot.kind == PlotKind::Quantiles {
            "_p99"
        } else {
            ""
        }
    );
    let is_shown = |row: &&Row| row.metric == metric && row.is_at(&plot.settings);
    let mut by_settings = BTreeMap::<_, Vec<&Row>>::new();
    for row in results.rows.iter().filter(is_shown) {
        let numbers: Vec<u64> = row
            .settings
            .values()
            .filter_map(serde_json::Value::as_u64)
            .collect();
        by_settings
            .entry((numbers, describe(&row.settings)))
            .or_default()
            .push(row);
    }
    by_settings.into_values().next_back()
}

/// The ratio, and the verdict.
fn verdict(ours: &Row, theirs: &Row, noise: f64) -> Option<[String; 2]> {
    let (text, is_certain) = confident_ratio(ours, theirs, noise)?;
    let summary = ours.over(theirs)?;
    let is_more = summary.median > 1.0;
    let verdict = match ours.unit.more_is_better() {
        _ if !summary.has_confidence() => "too few samples",
        _ if !is_certain => "unclear",
        None => "differs",
        Some(more) if more == is_more => "better",
        Some(_) => "worse",
    };
    Some([text, verdict.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Unit;

    #[test]
    fn subjects_are_side_by_side_at_the_largest_size() {
        let mut run = Results::begin("skep", "dispatch", "?");
        for (subject, factor) in [("skep", 1.0), ("nftables", 2.0)] {
            for (metric, unit) in [
                ("connect_p99", Unit::Microseconds),
                ("rate", Unit::PerSecond),
                ("other", Unit::Count),
            ] {
                let samples = |services: u32| {
                    [1.0, 1.2, 1.1, 1.3, 1.4, 1.0, 1.2].map(|it| it * factor * f64::from(services))
                };
                let row = |services| {
                    Row::new(subject, metric, unit, samples(services).into())
                        .with("services", services)
                };
                run.rows.extend([100, 9].map(row));
            }
        }
        assert_eq!(overview(&run, "skep", "nftables"), table(&run));
        let rate = Plot::new("rate", "", "rate", PlotKind::Against("services".to_owned()));
        run.plots = vec![
            Plot::new("connect", "", "connect", PlotKind::Quantiles),
            rate,
        ];
        let expected = "\
METRIC       UNIT   skep  nftables  RATIO  VERDICT  SETTINGS
connect_p99  us    120.0     240.0  0.500  better
rate         1/s   120.0     240.0  0.500  worse

Medians at services=100. RATIO is skep over nftables; ≈ where the difference is not certain.
-o wide shows all 12 measurements.";
        assert_eq!(overview(&run, "skep", "nftables"), expected);
    }

    #[test]
    fn a_verdict_needs_six_rounds() {
        let judge = |rounds: usize| {
            let row = |time| Row::new("any", "time", Unit::Seconds, vec![time; rounds]);
            verdict(&row(2.0), &row(1.0), 0.0).unwrap()
        };
        for rounds in 1..6 {
            assert_eq!(judge(rounds), ["≈ 2.000", "too few samples"]);
        }
        assert_eq!(judge(6), ["2.000", "worse"]);
    }
}
