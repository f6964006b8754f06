//! The contents of a plot: its lines and their points.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::axis::Axis;
use crate::plot::{Plot, PlotKind};
use crate::quantity::short;
use crate::results::Results;
use crate::row::{Row, Settings, describe, plain};
use crate::summary::Summary;
use crate::unit::Unit;

/// A plot with everything that is drawn.
#[derive(Debug)]
pub(crate) struct Picture {
    pub(crate) title: String,
    /// The line below the title, which explains the markers.
    pub(crate) subtitle: String,
    /// The next line: the settings that all measurements have.
    pub(crate) settings: String,
    /// The label of the x axis; empty for bars.
    pub(crate) below: String,
    pub(crate) unit: Unit,
    pub(crate) lines: Vec<Line>,
    /// The axis of the measured values.
    pub(crate) value_axis: Axis,
    /// The axis of the independent variable.
    pub(crate) places: Axis,
    /// Whether there is one place for each line.
    pub(crate) bars: bool,
    /// Whether consecutive points are connected.
    pub(crate) connected: bool,
}

/// One subject's measurements.
#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) name: String,
    /// Selects the colour, dashes and markers.
    pub(crate) style: usize,
    /// Positions on the axis of places, in order.
    pub(crate) points: Vec<(f64, Summary)>,
}

/// A plotted measurement and its position.
struct Shown<'a> {
    row: &'a Row,
    place: Value,
    summary: Summary,
}

impl Picture {
    /// `None` if the results have no such measurements.
    pub(crate) fn new(results: &Results, plot: &Plot) -> Option<Picture> {
        let mut shown: Vec<Shown<'_>> = results
            .rows
            .iter()
            .filter_map(|row| select(row, plot))
            .collect();
        choose_sizes(&mut shown, plot);
        let unit = shown.first()?.row.unit;
        let (common, lines) = group(results, plot, &shown);
        let places: Vec<&Value> = shown.iter().map(|shown| &shown.place).collect();
        let (axis, connected) = match &plot.kind {
            PlotKind::Bars => (
                Axis::of_names(lines.iter().rev().map(|line| line.0.clone())),
                false,
            ),
            PlotKind::Quantiles => (quantiles(&places), true),
            PlotKind::Against(_) => against(&places),
        };
        let position = |line: usize, place: &Value| match (&plot.kind, place.as_f64()) {
            (PlotKind::Bars, _) => (lines.len() - 1 - line) as f64,
            (PlotKind::Quantiles, Some(percent)) => rarity(percent),
            (PlotKind::Against(_), Some(value)) if connected => axis.position(value),
            _ => axis
                .ticks
                .iter()
                .find(|(_, label)| *label == plain(place))
                .map_or(0.0, |(position, _)| *position),
        };
        let ends: Vec<f64> = shown
            .iter()
            .flat_map(|shown| [shown.summary.low, shown.summary.high])
            .collect();
        // The length of a bar means something only on a linear axis.
        let value_axis = Axis::of_values(
            &ends,
            unit,
            if plot.kind == PlotKind::Bars {
                50.0
            } else {
                5.0
            },
        );
        let mut subtitle = vec![spread(&shown).to_owned()];
        match unit.more_is_better() {
            Some(true) => subtitle.push("higher is better".to_owned()),
            Some(false) => subtitle.push("lower is better".to_owned()),
            None => {}
        }
        subtitle.extend(value_axis.logarithmic.then(|| "logarithmic".to_owned()));
        let below = match &plot.kind {
            PlotKind::Bars => String::new(),
            PlotKind::Quantiles => "share of the samples that are faster".to_owned(),
            PlotKind::Against(setting) => setting.replace('_', " "),
        };
        let lines = lines
            .iter()
            .enumerate()
            .map(|(index, (name, style, members))| {
                let mut points: Vec<(f64, Summary)> = members
                    .iter()
                    .map(|member| {
                        (
                            position(index, &shown[*member].place),
                            shown[*member].summary,
                        )
                    })
                    .collect();
                points.sort_by(|a, b| a.0.total_cmp(&b.0));
                Line {
                    name: name.clone(),
                    style: *style,
                    points,
                }
            });
        Some(Picture {
            title: plot.title.clone(),
            subtitle: subtitle.join(" · "),
            settings: describe(&common),
            below,
            unit,
            lines: lines.collect(),
            value_axis,
            places: axis,
            bars: plot.kind == PlotKind::Bars,
            connected,
        })
    }
}

/// Whether a row belongs into the plot, and at which place.
fn select<'a>(row: &'a Row, plot: &Plot) -> Option<Shown<'a>> {
    let wanted = plot.subjects.is_empty() || plot.subjects.contains(&row.subject);
    if !wanted || !row.is_at(&plot.settings) {
        return None;
    }
    let place = match &plot.kind {
        PlotKind::Quantiles => {
            let percent: f64 = row
                .metric
                .strip_prefix(&plot.metric)?
                .strip_prefix("_p")?
                .parse()
                .ok()?;
            (0.0..100.0)
                .contains(&percent)
                .then(|| Value::from(percent))
        }
        _ if row.metric != plot.metric => None,
        PlotKind::Against(setting) => row.settings.get(setting).cloned(),
        PlotKind::Bars => Some(Value::Null),
    };
    let summary = row
        .summary()
        .filter(|summary| summary.low.is_finite() && summary.high.is_finite())?;
    Some(Shown {
        row,
        place: place?,
        summary,
    })
}

/// Keeps one value of each number that the plot does not fix, so that a subject is one line: the
/// largest one that most subjects have.
fn choose_sizes(shown: &mut Vec<Shown<'_>>, plot: &Plot) {
    let names: BTreeSet<String> = shown
        .iter()
        .flat_map(|shown| shown.row.settings.keys().cloned())
        .collect();
    for name in names {
        if plot.kind == PlotKind::Against(name.clone()) {
            continue;
        }
        let size = |shown: &Shown<'_>| shown.row.settings.get(&name).and_then(Value::as_f64);
        let subjects = |wanted: f64| {
            let same = shown.iter().filter(|shown| size(shown) == Some(wanted));
            same.map(|shown| &shown.row.subject)
                .collect::<BTreeSet<_>>()
                .len()
        };
        let sizes = shown.iter().filter_map(size);
        let order = |a: &f64, b: &f64| subjects(*a).cmp(&subjects(*b)).then(a.total_cmp(b));
        let Some(chosen) = sizes.max_by(order) else {
            continue;
        };
        shown.retain(|shown| size(shown).is_none_or(|size| size == chosen));
    }
}

/// The settings that all measurements have, and the lines: name, style and measurements. Settings
/// that differ belong to the names of the lines.
fn group(
    results: &Results,
    plot: &Plot,
    shown: &[Shown<'_>],
) -> (Settings, Vec<(String, usize, Vec<usize>)>) {
    let mut values: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (name, value) in shown.iter().flat_map(|shown| &shown.row.settings) {
        values.entry(name).or_default().insert(plain(value));
    }
    let is_place = |name: &str| matches!(&plot.kind, PlotKind::Against(setting) if setting == name);
    let differs =
        |name: &str| !is_place(name) && values.get(name).is_some_and(|values| values.len() > 1);
    let kept = |row: &Row, wanted: &dyn Fn(&str) -> bool| -> Settings {
        let settings = row.settings.iter().filter(|(name, _)| wanted(name));
        settings
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    };
    let common = kept(shown[0].row, &|name| !is_place(name) && !differs(name));
    let mut subjects: Vec<&str> = Vec::new();
    for row in &results.rows {
        if !subjects.contains(&row.subject.as_str()) {
            subjects.push(&row.subject);
        }
    }
    let mut lines: Vec<(String, usize, Vec<usize>)> = Vec::new();
    for (index, shown) in shown.iter().enumerate() {
        let own = describe(&kept(shown.row, &differs));
        let name = format!("{} {own}", shown.row.subject).trim_end().to_owned();
        match lines.iter_mut().find(|(other, ..)| *other == name) {
            Some((.., members)) => members.push(index),
            None => {
                // The same subject looks the same in all plots, unless it has several lines.
                let subject = subjects
                    .iter()
                    .position(|subject| *subject == shown.row.subject)
                    .unwrap_or(0);
                let style = if own.is_empty() { subject } else { lines.len() };
                lines.push((name, style, vec![index]));
            }
        }
    }
    let belongs = |name: &str, subject: &str| {
        name.strip_prefix(subject)
            .is_some_and(|own| own.is_empty() || own.starts_with(' '))
    };
    let order = |name: &str| {
        plot.subjects
            .iter()
            .position(|subject| belongs(name, subject))
    };
    lines.sort_by_key(|(name, ..)| order(name));
    (common, lines)
}

/// Describes the error bars.
fn spread(shown: &[Shown<'_>]) -> &'static str {
    let sure = shown
        .iter()
        .filter(|shown| shown.summary.has_confidence())
        .count();
    if sure == shown.len() {
        "Median with 95 % interval"
    } else if sure > 0 {
        "Median with 95 % interval, or range of few samples"
    } else if shown.iter().any(|shown| shown.summary.n > 1) {
        "Median and range of few samples"
    } else {
        "Single samples"
    }
}

/// The axis of a setting, and whether its values are numbers.
fn against(places: &[&Value]) -> (Axis, bool) {
    let numbers: Option<Vec<f64>> = places.iter().map(|place| place.as_f64()).collect();
    match numbers {
        Some(numbers) => (Axis::of_setting(&numbers), true),
        None => {
            let mut names: Vec<String> = Vec::new();
            for name in places.iter().map(|place| plain(place)) {
                if !names.contains(&name) {
                    names.push(name);
                }
            }
            (Axis::of_names(names), false)
        }
    }
}

/// A quantile axis, on which each further nine gets the same width.
fn quantiles(places: &[&Value]) -> Axis {
    let mut percents: Vec<f64> = places.iter().filter_map(|place| place.as_f64()).collect();
    percents.sort_by(f64::total_cmp);
    percents.dedup();
    Axis::around(
        false,
        percents
            .into_iter()
            .map(|percent| (rarity(percent), format!("{} %", digits(percent))))
            .collect(),
    )
}

/// 1 for 90 %, 2 for 99 %, 3 for 99.9 %.
fn rarity(percent: f64) -> f64 {
    -(1.0 - percent / 100.0).log10()
}

/// All digits of a percentage: 99.99 must not become 100.
fn digits(percent: f64) -> String {
    if percent.fract() == 0.0 {
        short(percent)
    } else {
        percent.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::Picture;
    use crate::{Plot, PlotKind, Results, Row, Unit, settings};

    fn results() -> Results {
        let mut run = Results::begin("skep", "dispatch", "?");
        for subject in ["direct", "skep"] {
            for services in [1, 100, 10_000] {
                for (metric, value) in [("connect_p50", 17.0), ("connect_p99.9", 40.0)] {
                    let row = Row::new(subject, metric, Unit::Microseconds, vec![value; 3]);
                    run.rows
                        .push(row.with("services", services).with("endpoints", 25));
                }
            }
        }
        run
    }

    #[test]
    fn a_subject_is_a_line() {
        let run = results();
        let plot = Plot::new(
            "connect",
            "Connect",
            "connect_p50",
            PlotKind::Against("services".to_owned()),
        );
        let picture = Picture::new(&run, &plot.clone().of(&["skep", "direct"])).unwrap();
        let lines: Vec<_> = picture
            .lines
            .iter()
            .map(|line| (line.name.as_str(), line.style))
            .collect();
        assert_eq!(lines, [("skep", 1), ("direct", 0)]);
        assert_eq!(
            picture.lines[0]
                .points
                .iter()
                .map(|point| point.0)
                .collect::<Vec<_>>(),
            [0.0, 2.0, 4.0]
        );
        assert!(
            picture.settings == "endpoints=25" && picture.connected,
            "{picture:?}"
        );
        assert_eq!(
            picture.subtitle,
            "Median and range of few samples · lower is better"
        );
        assert!(
            Picture::new(
                &run,
                &Plot {
                    metric: "other".to_owned(),
                    ..plot
                }
            )
            .is_none()
        );
    }

    #[test]
    fn a_size_is_chosen_and_names_are_kept() {
        let plot = Plot::new("tail", "Tail", "connect", PlotKind::Quantiles);
        let mut run = results();
        // All subjects have 100 Services, and only one has 10,000.
        run.rows
            .retain(|row| row.subject == "skep" || row.settings["services"] != 10_000);
        let picture = Picture::new(&run, &plot).unwrap();
        assert_eq!(picture.settings, "endpoints=25 services=100");
        let labels: Vec<_> = picture
            .places
            .ticks
            .iter()
            .map(|(_, label)| label.as_str())
            .collect();
        assert_eq!(labels, ["50 %", "99.9 %"]);
        run.rows = run
            .rows
            .iter()
            .flat_map(|row| ["near", "far"].map(|path| row.clone().with("path", path)))
            .collect();
        let picture = Picture::new(&run, &plot.of(&["skep"])).unwrap();
        let names: Vec<_> = picture
            .lines
            .iter()
            .map(|line| line.name.as_str())
            .collect();
        assert_eq!(names, ["skep path=near", "skep path=far"]);
    }

    #[test]
    fn bars_are_one_below_the_other() {
        let plot = Plot::new("connect", "Connect", "connect_p50", PlotKind::Bars)
            .at(settings([("services", 1)]));
        let picture = Picture::new(&results(), &plot).unwrap();
        let places: Vec<_> = picture
            .lines
            .iter()
            .map(|line| (line.name.as_str(), line.points[0].0))
            .collect();
        assert_eq!(places, [("direct", 1.0), ("skep", 0.0)]);
    }
}
