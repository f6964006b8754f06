//! Draws plots as SVG.
//!
//! Lines differ in colour, dashes and markers, so that they can be told apart in black and white.
//! Each is labelled at its end.

use std::f64::consts::TAU;
use std::fmt::Write as _;
use std::ops::Range;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{DefaultFormatting, KeyPointHint};
use plotters::element::DashedPathElement;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::axis::Axis;
use crate::picture::{Line, Picture};
use crate::quantity::scaled;

/// Twice the displayed size, because the library supports only whole pixels.
const WIDTH: i32 = 1040;
const HEIGHT: i32 = 740;
const TEXT: i32 = 26;
/// The average letter width, as a share of the font size.
const LETTER: f64 = 0.56;
/// The vertical distance between labels.
const LINE: i32 = 36;
const MARK: i32 = 9;

/// A colour, and its replacement in dark mode.
struct Ink(RGBColor, &'static str);

const PAPER: Ink = Ink(RGBColor(0xFF, 0xFF, 0xFF), "#15191E");
const TITLE: Ink = Ink(RGBColor(0x16, 0x1B, 0x20), "#F1F4F6");
const NOTE: Ink = Ink(RGBColor(0x55, 0x60, 0x6A), "#A9B4BD");
const GRID: Ink = Ink(RGBColor(0xDE, 0xE3, 0xE7), "#323A42");
/// Line colours. Neighbours also differ in brightness.
const LINES: [Ink; 8] = [
    Ink(RGBColor(0x0B, 0x5F, 0xA5), "#6CB4F5"),
    Ink(RGBColor(0xD0, 0x5A, 0x1E), "#FF9A68"),
    Ink(RGBColor(0x1A, 0x75, 0x46), "#58CB90"),
    Ink(RGBColor(0xB0, 0x3A, 0x77), "#F08BBE"),
    Ink(RGBColor(0x5D, 0x46, 0xA8), "#B7A2F2"),
    Ink(RGBColor(0xA0, 0x72, 0x00), "#E6B94D"),
    Ink(RGBColor(0x0D, 0x80, 0x8B), "#56CBD6"),
    Ink(RGBColor(0x45, 0x50, 0x5A), "#C3CCD3"),
];
/// Dash and gap lengths; the first is a solid line.
const DASHES: [(i32, i32); 4] = [(0, 0), (22, 10), (6, 8), (34, 8)];

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Point = (i32, i32);
type Failure = Box<dyn std::error::Error + Send + Sync>;

impl Ranged for Axis {
    type FormatOption = DefaultFormatting;
    type ValueType = f64;

    fn map(&self, position: &f64, (from, to): (i32, i32)) -> i32 {
        let share = (position - self.from) / (self.to - self.from);
        from + (f64::from(to - from) * share).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        // No minor grid lines.
        if hint.weight().allow_light_points() {
            Vec::new()
        } else {
            self.lines()
        }
    }

    fn range(&self) -> Range<f64> {
        self.from..self.to
    }
}

/// CSS rules that adapt the plots to dark mode.
pub(crate) fn dark_rules() -> String {
    let mut rules = String::new();
    for Ink(RGBColor(red, green, blue), dark) in [PAPER, TITLE, NOTE, GRID].iter().chain(&LINES) {
        let light = format!("#{red:02X}{green:02X}{blue:02X}");
        let _written = write!(
            rules,
            "svg [fill=\"{light}\"]{{fill:{dark}}}svg [stroke=\"{light}\"]{{stroke:{dark}}}"
        );
    }
    rules
}

/// Renders the plot as an SVG document.
///
/// # Errors
/// The plotting library fails.
pub(crate) fn draw(picture: &Picture) -> Result<String, Failure> {
    let mut svg = String::new();
    {
        let canvas =
            SVGBackend::with_string(&mut svg, (WIDTH as u32, HEIGHT as u32)).into_drawing_area();
        canvas.fill(&PAPER.0)?;
        write(
            &canvas,
            &picture.title,
            (24, 16),
            TITLE.0,
            (HPos::Left, VPos::Top),
            1.25,
        )?;
        write(
            &canvas,
            &picture.subtitle,
            (24, 62),
            NOTE.0,
            (HPos::Left, VPos::Top),
            0.85,
        )?;
        write(
            &canvas,
            &picture.settings,
            (24, 92),
            NOTE.0,
            (HPos::Left, VPos::Top),
            0.85,
        )?;
        marks(&canvas, picture)?;
        canvas.present()?;
    }
    // Screen readers read the title.
    Ok(svg.replacen("xmlns=", "role=\"img\" xmlns=", 1).replacen(
        '\n',
        &format!("\n<title>{}</title>\n", escape(&picture.title)),
        1,
    ))
}

/// Escapes text for XML and HTML.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// The axes, and everything between them.
fn marks(canvas: &Canvas<'_>, picture: &Picture) -> Result<(), Failure> {
    let (below, beside) = if picture.bars {
        (&picture.value_axis, &picture.places)
    } else {
        (&picture.places, &picture.value_axis)
    };
    let left = widest(beside.ticks.iter().map(|(_, label)| label)) + 44;
    let right = if picture.bars {
        150
    } else {
        widest(picture.lines.iter().map(|line| &line.name)) + 108
    };
    let mut chart = ChartBuilder::on(canvas)
        .margin_top(146)
        .margin_right(right)
        .margin_left(12)
        .margin_bottom(12)
        .x_label_area_size(if picture.below.is_empty() { 48 } else { 88 })
        .y_label_area_size(left)
        .build_cartesian_2d(below.clone(), beside.clone())?;
    let name_below = |position: &f64| below.label(*position);
    let name_beside = |position: &f64| beside.label(*position);
    let style = font(1.0).color(&NOTE.0);
    let mut mesh = chart.configure_mesh();
    mesh.light_line_style(TRANSPARENT)
        .bold_line_style(GRID.0.stroke_width(2))
        .axis_style(NOTE.0.stroke_width(2));
    if picture.bars && !picture.value_axis.logarithmic {
        mesh.disable_y_mesh();
    }
    if !picture.below.is_empty() {
        mesh.x_desc(picture.below.clone());
    }
    mesh.label_style(style.clone()).axis_desc_style(style);
    mesh.x_label_formatter(&name_below)
        .y_label_formatter(&name_beside)
        .draw()?;
    let place = |position: f64, value: f64| {
        let value = picture
            .value_axis
            .position(value)
            .clamp(picture.value_axis.from, picture.value_axis.to);
        chart.backend_coord(&if picture.bars {
            (value, position)
        } else {
            (position, value)
        })
    };
    if picture.bars {
        return picture
            .lines
            .iter()
            .try_for_each(|line| bar(canvas, picture, line, &place));
    }
    let mut ends = Vec::new();
    for (index, line) in picture.lines.iter().enumerate() {
        // Offset the lines, so that their intervals do not overlap.
        let aside = (2 * index as i32 + 1 - picture.lines.len() as i32)
            * if picture.connected { 3 } else { 10 };
        let place = |position, value| {
            let (x, y) = place(position, value);
            (x + aside, y)
        };
        ends.extend(curve(canvas, picture, line, &place)?);
    }
    let edge = canvas.dim_in_pixel().0 as i32 - right - 12;
    labels(canvas, ends, edge, picture.connected)
}

/// A subject's line with its intervals. Returns its end.
fn curve<'l>(
    canvas: &Canvas<'_>,
    picture: &Picture,
    line: &'l Line,
    place: &dyn Fn(f64, f64) -> Point,
) -> Result<Option<(Point, &'l Line)>, Failure> {
    let ink = LINES[line.style % LINES.len()].0;
    let points: Vec<Point> = line
        .points
        .iter()
        .map(|(position, summary)| place(*position, summary.median))
        .collect();
    if picture.connected {
        connect(canvas, &points, line.style)?;
    }
    for ((position, summary), at) in line.points.iter().zip(&points) {
        interval(
            canvas,
            [
                place(*position, summary.low),
                place(*position, summary.high),
            ],
            ink,
        )?;
        mark(canvas, *at, line.style)?;
    }
    Ok(points.last().map(|end| (*end, line)))
}

/// A subject's bar, from zero. A logarithmic axis has no zero, and gets a mark instead.
fn bar(
    canvas: &Canvas<'_>,
    picture: &Picture,
    line: &Line,
    place: &dyn Fn(f64, f64) -> Point,
) -> Result<(), Failure> {
    let ink = LINES[line.style % LINES.len()].0;
    for (position, summary) in &line.points {
        let [low, at, high] =
            [summary.low, summary.median, summary.high].map(|value| place(*position, value));
        let half = (360 / picture.lines.len().max(1) as i32).clamp(10, 30) / 2;
        if !picture.value_axis.logarithmic {
            let corner = (place(*position, 0.0).0, at.1 - half);
            canvas.draw(&Rectangle::new([corner, (at.0, at.1 + half)], ink.filled()))?;
            interval(canvas, [low, high], TITLE.0)?;
        } else {
            interval(canvas, [low, high], ink)?;
            mark(canvas, at, line.style)?;
        }
        let text = scaled(summary.median, picture.unit);
        write(
            canvas,
            &text,
            (high.0.max(at.0) + 18, at.1),
            TITLE.0,
            (HPos::Left, VPos::Center),
            1.0,
        )?;
    }
    Ok(())
}

/// An error bar. Omitted if it is smaller than a marker.
fn interval(canvas: &Canvas<'_>, ends: [Point; 2], ink: RGBColor) -> Result<(), Failure> {
    let [low, high] = ends;
    let wide = (high.0 - low.0).abs();
    let tall = (high.1 - low.1).abs();
    if wide.max(tall) <= MARK {
        return Ok(());
    }
    let across = if wide > tall { (0, MARK) } else { (MARK, 0) };
    let thin = ink.stroke_width(3);
    canvas.draw(&PathElement::new(vec![low, high], thin))?;
    for (x, y) in ends {
        canvas.draw(&PathElement::new(
            vec![(x - across.0, y - across.1), (x + across.0, y + across.1)],
            thin,
        ))?;
    }
    Ok(())
}

/// The names at the lines' ends, moved apart where they would touch.
fn labels(
    canvas: &Canvas<'_>,
    mut ends: Vec<(Point, &Line)>,
    edge: i32,
    connected: bool,
) -> Result<(), Failure> {
    ends.sort_by_key(|((_, y), _)| *y);
    let mut places: Vec<i32> = ends.iter().map(|((_, y), _)| *y).collect();
    // Down from the top, then up from the bottom.
    for index in 1..places.len() {
        places[index] = places[index].max(places[index - 1] + LINE);
    }
    let mut lowest = HEIGHT - 110;
    for place in places.iter_mut().rev() {
        *place = (*place).min(lowest);
        lowest = *place - LINE;
    }
    for ((_, line), y) in ends.iter().zip(places) {
        let from = edge + 28;
        if connected {
            connect(canvas, &[(from, y), (from + 54, y)], line.style)?;
        }
        mark(canvas, (from + 27, y), line.style)?;
        write(
            canvas,
            &line.name,
            (from + 66, y),
            TITLE.0,
            (HPos::Left, VPos::Center),
            1.0,
        )?;
    }
    Ok(())
}

fn connect(canvas: &Canvas<'_>, points: &[Point], style: usize) -> Result<(), Failure> {
    let ink = LINES[style % LINES.len()].0.stroke_width(4);
    let (dash, gap) = DASHES[style % DASHES.len()];
    if dash == 0 {
        canvas.draw(&PathElement::new(points.to_vec(), ink))?;
    } else {
        canvas.draw(&DashedPathElement::new(
            points.iter().copied(),
            dash,
            gap,
            ink,
        ))?;
    }
    Ok(())
}

/// A mark of one of five shapes; after these, the same ones are hollow.
fn mark(canvas: &Canvas<'_>, (x, y): Point, style: usize) -> Result<(), Failure> {
    const CORNERS: [(i32, f64); 5] = [(24, 0.0), (4, 0.125), (3, 0.75), (4, 0.0), (3, 0.25)];
    let (corners, turn) = CORNERS[style % CORNERS.len()];
    let shape = |radius: f64| -> Vec<Point> {
        let corner = |index: i32| {
            let angle = (f64::from(index) / f64::from(corners) + turn) * TAU;
            (
                x + (radius * angle.cos()).round() as i32,
                y + (radius * angle.sin()).round() as i32,
            )
        };
        (0..corners).map(corner).collect()
    };
    // Shapes with fewer corners look smaller.
    let radius = f64::from(MARK) * if corners > 4 { 1.0 } else { 1.3 };
    canvas.draw(&Polygon::new(shape(radius), LINES[style % LINES.len()].0))?;
    if style / CORNERS.len() % 2 == 1 {
        canvas.draw(&Polygon::new(shape(radius - 4.0), PAPER.0))?;
    }
    Ok(())
}

fn font(size: f64) -> TextStyle<'static> {
    // The backend scales font sizes down by this factor.
    let style = if size > 1.0 {
        FontStyle::Bold
    } else {
        FontStyle::Normal
    };
    ("sans-serif", f64::from(TEXT) * size * 1.24, style)
        .into_font()
        .into()
}

fn write(
    canvas: &Canvas<'_>,
    text: &str,
    at: Point,
    ink: RGBColor,
    (h, v): (HPos, VPos),
    size: f64,
) -> Result<(), Failure> {
    canvas.draw(&Text::new(
        text.to_owned(),
        at,
        font(size).color(&ink).pos(Pos::new(h, v)),
    ))?;
    Ok(())
}

/// The approximate width of the longest text.
fn widest<'t>(texts: impl Iterator<Item = &'t String>) -> i32 {
    let letters = texts.map(|text| text.chars().count()).max().unwrap_or(0);
    (letters as f64 * f64::from(TEXT) * LETTER) as i32
}
