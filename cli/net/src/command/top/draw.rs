//! Draws the current screen.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize as _;
use ratatui::text::{Line, Text};
use skep_tables::{Field, PageEntry};

use super::state::{Screen, State, Topic};

const TABS: &str =
    "1 Services  2 workloads  3 zones  4 connections  5 all Services  6 maps  q quit";
const STEPS: &str = "Enter open  f frontends  b backends  c connections  t tracked  p policy";
const COLUMN_WIDTH_MAX: usize = 64;
/// Hexadecimal digits in a line of an entry.
const DIGITS: usize = 32;

pub(super) fn draw(frame: &mut Frame<'_>, state: &mut State) {
    let screen = &state.screen;
    let entry = screen
        .selected()
        .map(|row| entry_lines(&screen.sheet.fields, &row.entry))
        .unwrap_or_default();

    // The entry gets half of the room, and what the table does not need.
    let room = usize::from(frame.area().height.saturating_sub(5));
    let most = room
        .saturating_sub(screen.sheet.rows.len() + 1)
        .max(room / 2);
    let height = if entry.is_empty() {
        0
    } else {
        most.min(entry.len() + 2)
    };

    let heights = [
        Constraint::Length(3),
        Constraint::Fill(1),
        Constraint::Length(height as u16),
        Constraint::Length(2),
    ];
    let [head, body, detail, foot] = Layout::vertical(heights).areas(frame.area());
    let lines = vec![
        line(TABS).dim(),
        line(&title(state)).bold(),
        line(&screen.sheet.warning).red(),
    ];
    frame.render_widget(Text::from(lines), head);
    frame.render_widget(Text::from(table(screen, body)), body);
    frame.render_widget(Text::from(vec![line(STEPS).dim(), prompt(state)]), foot);

    state.screen.skipped_lines = state
        .screen
        .skipped_lines
        .min((entry.len() + 2).saturating_sub(height));
    let mut lines = vec![
        line(""),
        line(&format!("{:29} {:36} DECODED", "FIELD", "RAW")).bold(),
    ];
    lines.extend(
        entry
            .iter()
            .skip(state.screen.skipped_lines)
            .take(height)
            .map(|text| line(text)),
    );
    frame.render_widget(Text::from(lines), detail);
}

/// All text passes here, because nodes and archives may send escape sequences.
fn line(text: &str) -> Line<'static> {
    Line::from(text.replace(char::is_control, "\u{fffd}"))
}

fn title(state: &State) -> String {
    let Screen {
        view,
        sheet,
        cursor,
        ..
    } = &state.screen;
    let topic = match &view.topic {
        Topic::Load(by) => format!("Traffic by {}", by.name()),
        Topic::Services => "Services".to_owned(),
        Topic::Maps => "Maps".to_owned(),
        Topic::Map(map) => format!("Map {map}"),
    };

    let place = match view.topic {
        Topic::Load(_) if state.nodes.len() > 1 => format!("{} nodes", state.nodes.len()),
        _ => state.nodes.get(view.node).cloned().unwrap_or_default(),
    };

    let position = match (sheet.columns.len(), sheet.rows.len()) {
        (0, _) if sheet.warning.is_empty() => "loading".to_owned(),
        (_, 0) => "no rows".to_owned(),
        _ => format!("row {} of {}", view.offset + cursor + 1, sheet.matched),
    };

    let parts = [
        ("", &topic),
        (" of ", &view.service),
        (" on ", &place),
        (" with /", &view.search),
        (": ", &position),
    ];
    parts
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .flat_map(|(word, text)| [word, text.as_str()])
        .collect()
}

fn prompt(state: &State) -> Line<'static> {
    if let Some(typed) = &state.typed {
        return line(&format!("/{typed}_"));
    }
    let topic = &state.screen.view.topic;
    let pages = if matches!(topic, Topic::Map(_)) {
        "  [ ] page  J K fields"
    } else {
        ""
    };

    let nodes = if state.nodes.len() > 1 && !matches!(topic, Topic::Load(_)) {
        "  n next node"
    } else {
        ""
    };

    line(&format!(
        "Esc back  / search  s sort  arrows scroll{pages}{nodes}"
    ))
    .dim()
}

/// The header, and the rows around the cursor. A column that does not fit is left out, because a
/// part of a number would mislead.
fn table(screen: &Screen, area: Rect) -> Vec<Line<'static>> {
    let height = usize::from(area.height).saturating_sub(1).max(1);
    let first = screen.cursor - screen.cursor % height;
    let mut header = screen.sheet.columns.clone();
    if let Some(name) = screen.sort.and_then(|column| header.get_mut(column)) {
        name.push('*');
    }

    let rows = screen
        .sheet
        .rows
        .iter()
        .skip(first)
        .take(height)
        .map(|row| &row.cells);
    let rows: Vec<&Vec<String>> = [&header].into_iter().chain(rows).collect();
    let mut texts = vec![String::new(); rows.len()];
    let mut room = usize::from(area.width);
    let most = COLUMN_WIDTH_MAX.min(room / 2).saturating_sub(2).max(1);

    for column in
        (0..header.len()).filter(|column| *column == 0 || *column > screen.skipped_columns)
    {
        let cells: Vec<&str> = rows
            .iter()
            .map(|row| row.get(column).map_or("", String::as_str))
            .collect();
        let width = cells
            .iter()
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
            .min(most);
        if width + 2 >= room {
            texts[0].push('>');
            break;
        }
        room -= width + 2;
        for (text, cell) in texts.iter_mut().zip(cells) {
            let cut = if cell.chars().count() > width {
                '…'
            } else {
                ' '
            };
            text.push_str(&format!("{cell:width$.width$}{cut} "));
        }
    }

    let style = |(index, text): (usize, &String)| match index {
        0 => line(text).bold(),
        _ if first + index - 1 == screen.cursor => line(text).reversed(),
        _ => line(text),
    };
    texts.iter().enumerate().map(style).collect()
}

/// Each field's bytes beside its text. A long field goes on in further lines, except for zeros.
fn entry_lines(fields: &[Field], entry: &PageEntry) -> Vec<String> {
    let mut lines = Vec::new();
    let mut end = 0;
    for ((field, value), name) in fields.iter().zip(&entry.values).zip(&entry.names) {
        let range = field.range();
        let digits = entry
            .hex
            .as_bytes()
            .get(2 * range.start.max(end)..2 * range.end)
            .unwrap_or_default();
        end = end.max(range.end);
        for (index, digits) in digits.chunks(DIGITS).enumerate() {
            let raw = digits
                .chunks(8)
                .map(String::from_utf8_lossy)
                .collect::<Vec<_>>()
                .join(" ");
            if index == 0 {
                let part = if field.is_key { "key" } else { "value" };
                lines.push(format!(
                    "{part:5} {:23} {raw:36} {value} {name}",
                    field.name
                ));
            } else if digits.iter().any(|digit| *digit != b'0') {
                lines.push(format!("        +{:<20} {raw}", index * DIGITS / 2));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::state::{Row, Sheet};
    use super::*;

    #[test]
    fn hostile_rows_are_drawn_at_any_size() {
        let texts = vec!["a\x1b[2Jb".to_owned(), "é".repeat(100_000)];
        let entry = PageEntry {
            hex: "0éééé".to_owned(),
            values: texts.clone(),
            names: texts.clone(),
        };
        let mut state = State::default();
        state.screen.show(Sheet {
            rows: vec![Row {
                cells: texts.clone(),
                entry,
                ..Row::default()
            }],
            columns: texts,
            fields: vec![
                Field::word("near", true, 0),
                Field::word("far", false, u32::MAX),
            ],
            ..Sheet::default()
        });
        for (width, height) in [(0, 0), (1, 1), (5, 40), (80, 6), (80, 24)] {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| draw(frame, &mut state)).unwrap();
            assert!(
                height != 24
                    || terminal
                        .backend()
                        .to_string()
                        .matches("a\u{fffd}[2Jb")
                        .count()
                        == 4
            );
        }
    }
}
