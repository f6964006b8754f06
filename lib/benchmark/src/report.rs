//! Renders a run as a self-contained HTML page.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use thiserror::Error;

use crate::draw::{dark_rules, draw, escape};
use crate::noise::Noise;
use crate::picture::Picture;
use crate::plot::Plot;
use crate::results::Results;
use crate::row::describe;
use crate::table::{Column, LEGEND, MEASUREMENTS, left_out, measurements, ratio_legend};

const STYLE: &str = include_str!("report.css");
/// Tables with more rows than this are collapsed.
const OPEN_MAX: usize = 40;

/// Why the report cannot be written.
#[derive(Debug, Error)]
pub enum ReportError {
    /// A file cannot be written.
    #[error("{}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A plot cannot be drawn.
    #[error("draw {plot}")]
    Draw {
        /// The plot's name.
        plot: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Writes `report.html` and each plot as `NAME.svg` into a directory, creating it if necessary.
/// Returns the page's path.
///
/// # Errors
/// [`ReportError`] if a plot cannot be drawn or a file cannot be written.
pub fn write_report(results: &Results, directory: &Path) -> Result<PathBuf, ReportError> {
    let write = |name: &str, text: &str| {
        let path = directory.join(name);
        fs::write(&path, text).map_err(|source| ReportError::Io {
            path: path.clone(),
            source,
        })?;
        Ok(path)
    };
    fs::create_dir_all(directory).map_err(|source| ReportError::Io {
        path: directory.to_owned(),
        source,
    })?;
    let pictures = draw_plots(results)?;
    for (plot, svg) in &pictures {
        write(&format!("{}.svg", plot.name), svg)?;
    }
    write("report.html", &page(results, &pictures))
}

/// Draws each plot that has measurements, as SVG.
///
/// # Errors
/// [`ReportError::Draw`] if a plot cannot be drawn.
pub fn draw_plots(results: &Results) -> Result<Vec<(&Plot, String)>, ReportError> {
    let mut pictures = Vec::new();
    for plot in &results.plots {
        let Some(picture) = Picture::new(results, plot) else {
            continue;
        };
        let svg = draw(&picture).map_err(|source| ReportError::Draw {
            plot: plot.name.clone(),
            source,
        })?;
        pictures.push((plot, svg));
    }
    Ok(pictures)
}

fn page(results: &Results, pictures: &[(&Plot, String)]) -> String {
    let title = escape(&results.question);
    let mut html = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>{title}</title>\n\
         <style>\n{STYLE}@media (prefers-color-scheme: dark) {{{}}}\n</style>\n</head>\n<body>\n<header>\n\
         <p class=\"bench\">Skep · {}</p>\n<h1>{title}</h1>\n{}</header>\n<main>\n",
        dark_rules(),
        escape(&results.bench),
        summary(results)
    );
    if !pictures.is_empty() {
        html.push_str("<section class=\"plots\">\n");
        for (plot, svg) in pictures {
            let _written = writeln!(html, "<figure id=\"{}\">{svg}</figure>", escape(&plot.name));
        }
        html.push_str("</section>\n");
    }
    let missing = left_out(results);
    if !missing.is_empty() {
        html.push_str("<section>\n<h2>Skipped</h2>\n");
        html.push_str(&list(&missing));
        html.push_str("</section>\n");
    }
    html.push_str(&table(results));
    html.push_str(&method(results));
    html.push_str("</main>\n</body>\n</html>\n");
    html
}

/// The date, the version and the host, as a sentence.
pub(crate) fn origin(results: &Results) -> String {
    let host = &results.host;
    let cpu = host.cpu.as_deref().unwrap_or("unknown CPU");
    let machine = if host.emulated {
        "emulated machine"
    } else if host.virtualised {
        "virtual machine"
    } else {
        "machine"
    };
    format!(
        "{}, Skep {}, kernel {}, {machine} with {} × {cpu} and {} of memory.",
        results.started.strftime("%-d %B %Y, %H:%M UTC"),
        results.version,
        host.kernel,
        host.cpus,
        crate::quantity::scaled(host.memory_mib as f64, crate::Unit::Mebibytes)
    )
}

fn summary(results: &Results) -> String {
    let unfinished = if results.ended.is_none() {
        "<p><strong>The run was interrupted.</strong></p>\n"
    } else {
        ""
    };
    format!(
        "<p>{}</p>\n<p>{}</p>\n<pre><code>{}</code></pre>\n{unfinished}",
        escape(&origin(results)),
        escape(&noise(results)),
        escape(&results.command)
    )
}

fn noise(results: &Results) -> String {
    match (Noise::of([results]).range(), &results.reference) {
        (Some((least, most)), Some(reference)) => format!(
            "Host noise: {reference} never changes, and its results still differed by {:.1} % to {:.1} %, \
             depending on the metric.",
            100.0 * least,
            100.0 * most
        ),
        _ => "Host noise was not measured.".to_owned(),
    }
}

fn table(results: &Results) -> String {
    let rows = measurements(results);
    let open = if rows.len() > OPEN_MAX { "" } else { " open" };
    let ratio = results
        .baseline
        .as_deref()
        .map(ratio_legend)
        .unwrap_or_default();
    let mut html = format!(
        "<section>\n<h2>Results</h2>\n<p>{LEGEND} {}</p>\n<details{open}><summary>{} results</summary>\n\
         <div class=\"wide\"><table>\n{}",
        escape(&ratio),
        rows.len(),
        header(&MEASUREMENTS)
    );
    for cells in rows {
        html.push_str(&row(&MEASUREMENTS, &cells));
    }
    html.push_str("</table></div></details>\n</section>\n");
    html
}

fn header(columns: &[Column<'_>]) -> String {
    let cells: String = columns
        .iter()
        .map(|column| format!("<th{}>{}</th>", class(*column), column.name()))
        .collect();
    format!("<tr>{cells}</tr>\n")
}

fn row(columns: &[Column<'_>], cells: &[String]) -> String {
    let cell =
        |(column, cell): (&Column, &String)| format!("<td{}>{}</td>", class(*column), escape(cell));
    format!(
        "<tr>{}</tr>\n",
        columns.iter().zip(cells).map(cell).collect::<String>()
    )
}

fn class(column: Column) -> &'static str {
    if let Column::Number(_) = column {
        " class=\"number\""
    } else {
        ""
    }
}

/// The details needed to reproduce or assess the run.
fn method(results: &Results) -> String {
    let host = &results.host;
    let mut html = "<section>\n<h2>Method</h2>\n".to_owned();
    for paragraph in &results.method {
        let _written = writeln!(html, "<p>{}</p>", escape(paragraph));
    }
    let mut facts = vec![
        format!("Settings: {}", describe(&results.settings)),
        format!("Seed of the order of turns: {}", results.seed),
        format!("Load before the start: {}", host.load_at_start),
    ];
    facts.retain(|fact| !fact.ends_with(": "));
    facts.extend(
        host.governor
            .iter()
            .map(|governor| format!("Frequency governor: {governor}")),
    );
    facts.extend(
        host.turbo
            .map(|turbo| format!("Turbo: {}", if turbo { "on" } else { "off" })),
    );
    for (title, pairs) in [
        ("Tools", &host.tools),
        ("Kernel settings", &host.sysctls),
        ("Mitigations", &host.mitigations),
    ] {
        let pairs: Vec<String> = pairs
            .iter()
            .map(|(name, value)| format!("{name}: {value}"))
            .collect();
        if !pairs.is_empty() {
            facts.push(format!("{title}: {}", pairs.join("; ")));
        }
    }
    html.push_str(&list(&facts));
    html.push_str("</section>\n");
    html
}

fn list(lines: &[String]) -> String {
    let items: String = lines
        .iter()
        .map(|line| format!("<li>{}</li>\n", escape(line)))
        .collect();
    format!("<ul>\n{items}</ul>\n")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::write_report;
    use crate::{Plot, PlotKind, Results, Row, Unit, settings};

    /// A run with every part, and with text that must be escaped.
    fn results() -> Results {
        let mut run = Results::begin("skep", "dispatch", "Is <b>Skep</b> & Co. fast?");
        for (index, subject) in ["direct", "skep", "iptables", "a<b"]
            .into_iter()
            .enumerate()
        {
            for (step, services) in [1, 100, 10_000].into_iter().enumerate() {
                for (metric, tail) in [
                    ("connect_p50", 1.0),
                    ("connect_p99", 3.0),
                    ("connect_p99.9", 9.0),
                ] {
                    let centre = tail * (10.0 + 4.0 * (index * step) as f64);
                    let samples = (0..7)
                        .map(|round| centre * (1.0 + 0.02 * f64::from(round)))
                        .collect();
                    run.rows.push(
                        Row::new(subject, metric, Unit::Microseconds, samples)
                            .with("services", services),
                    );
                }
            }
        }
        run.baseline = Some("direct".to_owned());
        run.reference = Some("direct".to_owned());
        run.skipped.push(crate::Skipped {
            subject: "ipvs".to_owned(),
            settings: settings([("services", 100)]),
            reason: "the kernel has no <IPVS>".to_owned(),
        });
        let against = PlotKind::Against("services".to_owned());
        run.plots = vec![
            Plot::new("connect", "Time to connect", "connect_p50", against),
            Plot::new(
                "tail",
                "Slowest connections",
                "connect",
                PlotKind::Quantiles,
            )
            .at(settings([("services", 100)])),
            Plot::new("bars", "At 10,000 Services", "connect_p99", PlotKind::Bars)
                .at(settings([("services", 10_000)])),
            Plot::new("none", "Nothing", "unknown", PlotKind::Bars),
        ];
        run
    }

    #[test]
    fn the_report_is_self_contained() {
        let directory = tempfile::tempdir().unwrap();
        let page = fs::read_to_string(write_report(&results(), directory.path()).unwrap()).unwrap();
        // The only URL is the SVG namespace, which is never fetched.
        let page = page.replace("xmlns=\"http://www.w3.org/2000/svg\"", "");
        for reference in [
            "://", "src=", "href=", "url(", "@import", "<script", "<link",
        ] {
            assert!(!page.contains(reference), "{reference}");
        }
        assert!(
            !page.contains("<b>Skep")
                && !page.contains("<IPVS>")
                && page.contains("the kernel has no &lt;IPVS&gt;")
        );
        assert!(page.contains("direct never changes"));
        assert_eq!(page.matches("<figure").count(), 3);
    }

    #[test]
    fn plots_are_documents_of_their_own() {
        let directory = tempfile::tempdir().unwrap();
        write_report(&results(), directory.path()).unwrap();
        for name in ["connect", "tail", "bars"] {
            let svg = fs::read_to_string(directory.path().join(format!("{name}.svg"))).unwrap();
            let document = roxmltree::Document::parse(&svg).unwrap();
            assert_eq!(document.root_element().tag_name().name(), "svg");
            let texts: Vec<&str> = document
                .descendants()
                .filter_map(|node| node.text())
                .map(str::trim)
                .collect();
            for subject in ["direct", "skep", "iptables", "a<b"] {
                assert!(texts.contains(&subject), "{name}: {texts:?}");
            }
        }
        assert!(!directory.path().join("none.svg").exists());
    }
}
