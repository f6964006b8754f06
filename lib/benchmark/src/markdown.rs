//! A run as Markdown, with Skep and its peers side by side. No measurement is left out.

use crate::noise::Noise;
use crate::quantity::scaled;
use crate::report::origin;
use crate::results::Results;
use crate::row::{Row, Settings, describe};
use crate::table::{left_out, ratio};
use crate::unit::Unit;

/// The names of Skep's subjects start with this.
const SKEP: &str = "skep";

/// A measurement of Skep, and the same one of the best peer.
#[derive(Debug, PartialEq)]
pub struct Contest<'a> {
    /// Skep's measurement.
    pub ours: &'a Row,
    /// The same measurement of the best peer.
    pub peer: &'a Row,
    /// How many times as good as the peer Skep is, whatever the unit. Skep loses below 1.
    pub advantage: f64,
    /// Whether the difference is larger than the noise.
    pub is_certain: bool,
}

impl Contest<'_> {
    /// Skep's median and the peer's, with their units.
    pub fn medians(&self) -> [String; 2] {
        [self.ours, self.peer].map(|row| scaled(median(row), row.unit))
    }

    /// Skep's result over the peer's, in bold if Skep loses.
    fn ratio_cell(&self, noise: &Noise) -> String {
        let text = ratio(self.ours, self.peer, noise.share(self.ours)).map(|(text, _)| text);
        if self.advantage < 1.0 {
            format!("**{}**", text.as_deref().unwrap_or("worse"))
        } else {
            text.unwrap_or_default()
        }
    }
}

/// All measurements that both Skep and a peer have. The reference is not a peer.
pub fn contests(results: &Results) -> Vec<Contest<'_>> {
    let noise = Noise::of([results]);
    groups(results)
        .iter()
        .filter_map(|rows| contest(results, rows, &noise))
        .collect()
}

/// The method, a table with a column for each subject, and what was skipped.
pub fn markdown(results: &Results) -> String {
    let groups = groups(results);
    let noise = Noise::of([results]);
    let mut subjects: Vec<&str> = results
        .rows
        .iter()
        .map(|row| row.subject.as_str())
        .collect();
    subjects.sort_by_key(|name| (!name.starts_with(SKEP), *name));
    subjects.dedup();
    let mut text: String = results
        .method
        .iter()
        .flat_map(|paragraph| [paragraph.as_str(), "\n\n"])
        .collect();
    text += &format!(
        "| Metric | Settings | {} | Ratio | Samples |\n",
        subjects.join(" | ")
    );
    text += &format!("|---|---|{}\n", "--:|".repeat(subjects.len() + 2));
    let mut common = results
        .rows
        .first()
        .map(|row| row.settings.clone())
        .unwrap_or_default();
    common.retain(|name, value| {
        results
            .rows
            .iter()
            .all(|row| row.settings.get(name) == Some(value))
    });
    for rows in &groups {
        let cell = |name: &&str| {
            rows.iter()
                .find(|row| row.subject == *name)
                .map(|row| scaled(median(row), row.unit))
        };
        let medians = subjects
            .iter()
            .map(|name| cell(name).unwrap_or_default())
            .collect::<Vec<_>>()
            .join(" | ");
        let own: Settings = rows[0]
            .settings
            .clone()
            .into_iter()
            .filter(|(name, _)| !common.contains_key(name))
            .collect();
        let ratio = contest(results, rows, &noise)
            .map(|contest| contest.ratio_cell(&noise))
            .unwrap_or_default();
        let samples = rows
            .iter()
            .map(|row| row.samples.len())
            .min()
            .unwrap_or_default();
        text += &format!(
            "| `{}` | {} | {medians} | {ratio} | {samples} |\n",
            rows[0].metric,
            describe(&own)
        );
    }
    common.extend(results.settings.clone());
    if let Some(name) = &results.contender {
        text += &format!("\nThe ratios are those of `{name}`.\n");
    }
    text += &format!(
        "\n* Measured on {}\n* Command: `{}`\n",
        origin(results),
        results.command
    );
    text.extend((!common.is_empty()).then(|| format!("* Settings: `{}`\n", describe(&common))));
    text.extend(
        results
            .host
            .tools
            .iter()
            .map(|(name, version)| format!("* {name}: `{version}`\n")),
    );
    text.extend(
        left_out(results)
            .iter()
            .map(|line| format!("* Skipped: `{}`\n", line.replace(['\n', '`'], " "))),
    );
    text
}

/// The rows with the same metric and settings, in the order of the run.
fn groups(results: &Results) -> Vec<Vec<&Row>> {
    let mut groups: Vec<Vec<&Row>> = Vec::new();
    for row in results.rows.iter().filter(|row| !row.samples.is_empty()) {
        match groups
            .iter_mut()
            .find(|group| group[0].metric == row.metric && group[0].settings == row.settings)
        {
            Some(group) => group.push(row),
            None => groups.push(vec![row]),
        }
    }
    groups
}

fn contest<'a>(results: &Results, rows: &[&'a Row], noise: &Noise) -> Option<Contest<'a>> {
    let (ours, mut peers): (Vec<&Row>, Vec<&Row>) = rows
        .iter()
        .copied()
        .partition(|row| row.subject.starts_with(SKEP));
    peers.retain(|row| Some(&row.subject) != results.reference.as_ref());
    let contender = results.contender.as_ref();
    let ours = ours
        .into_iter()
        .filter(|row| contender.is_none_or(|name| *name == row.subject))
        .min_by_key(|row| row.subject.len())
        .filter(|row| row.unit != Unit::Ratio)?;
    // The counts that peers have too are of failures.
    let more_is_better = ours.unit.more_is_better().unwrap_or(false);
    let cost = |value: f64| if more_is_better { value.recip() } else { value };
    let peer = peers
        .into_iter()
        .min_by(|a, b| cost(median(a)).total_cmp(&cost(median(b))))?;
    // There is no ratio to a peer with a sample of zero.
    let of_medians = if median(ours) == median(peer) {
        1.0
    } else {
        median(ours) / median(peer)
    };
    let deficit = cost(ours.over(peer).map_or(of_medians, |ratio| ratio.median));
    let is_certain = match ratio(ours, peer, noise.share(ours)) {
        Some((_, is_certain)) => is_certain,
        None => median(ours) != median(peer),
    };
    Some(Contest {
        ours,
        peer,
        advantage: deficit.recip(),
        is_certain,
    })
}

fn median(row: &Row) -> f64 {
    row.summary().map_or(f64::NAN, |summary| summary.median)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skep_is_compared_with_the_best_peer_and_losses_are_bold() {
        let mut run = Results::begin("skep", "dispatch", "?");
        run.reference = Some("direct".to_owned());
        for (metric, unit, values) in [
            ("time", Unit::Seconds, [4.0, 8.0, 1.0, 2.0]),
            ("rate", Unit::PerSecond, [1.0, 8.0, 9.0, 2.0]),
            ("failures", Unit::Count, [0.0, 8.0, 0.0, 2.0]),
            ("held", Unit::Connections, [1.0, 4.0, 9.0, 8.0]),
        ] {
            let subjects = ["a", "b", "direct", "skep"].into_iter().zip(values);
            run.rows.extend(
                subjects.map(|(subject, value)| Row::new(subject, metric, unit, vec![value; 6])),
            );
        }
        let expected = "\
| Metric | Settings | skep | a | b | direct | Ratio | Samples |
|---|---|--:|--:|--:|--:|--:|--:|
| `time` |  | 2 s | 4 s | 8 s | 1 s | 0.500 | 6 |
| `rate` |  | 2/s | 1/s | 8/s | 9/s | **0.250** | 6 |
| `failures` |  | 2 | 0 | 8 | 0 | **worse** | 6 |
| `held` |  | 8 | 1 | 4 | 9 | 2.000 | 6 |";
        assert_eq!(markdown(&run).split("\n\n").next(), Some(expected));
    }
}
