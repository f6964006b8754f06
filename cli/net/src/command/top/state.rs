//! The screens that are open, and what each key does to them.

use ratatui::crossterm::event::KeyCode;
use skep_tables::{Field, PAGE_ENTRIES_MAX, PageEntry};

/// Rows that Page Up and Page Down move the cursor by.
const PAGE_ROWS: usize = 20;

/// What a row of `top` stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum By {
    Service,
    Workload,
    Zone,
    Connection,
}

impl By {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Workload => "workload",
            Self::Zone => "zone",
            Self::Connection => "connection",
        }
    }
}

/// The kind of rows on a screen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Topic {
    Load(By),
    /// All Services, also the idle ones.
    #[default]
    Services,
    Maps,
    Map(String),
}

/// The rows to read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    pub(super) topic: Topic,
    /// Empty for all Services.
    pub(super) service: String,
    pub(super) search: String,
    /// Entries of a map on earlier pages.
    pub(super) offset: usize,
    /// The index of the node whose maps are shown.
    pub(super) node: usize,
}

/// The rows that were read.
#[derive(Default)]
pub(super) struct Sheet {
    pub(super) columns: Vec<String>,
    pub(super) rows: Vec<Row>,
    /// For a map: its layout, and the number of entries on all pages.
    pub(super) fields: Vec<Field>,
    pub(super) matched: usize,
    pub(super) warning: String,
}

#[derive(Default)]
pub(super) struct Row {
    /// Identifies the row from one refresh to the next.
    pub(super) key: String,
    pub(super) cells: Vec<String>,
    /// The values of cells that have units.
    pub(super) numbers: Vec<Option<f64>>,
    pub(super) service: String,
    pub(super) entry: PageEntry,
}

#[derive(Default)]
pub(super) struct Screen {
    pub(super) view: View,
    pub(super) sheet: Sheet,
    pub(super) cursor: usize,
    pub(super) sort: Option<usize>,
    /// Columns after the first, and lines of the entry, that are scrolled out of sight.
    pub(super) skipped_columns: usize,
    pub(super) skipped_lines: usize,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) screen: Screen,
    /// The screens that Esc returns to: at most the list of maps and a map.
    earlier: Vec<Screen>,
    pub(super) nodes: Vec<String>,
    /// The search that is being typed.
    pub(super) typed: Option<String>,
}

impl State {
    pub(super) fn new(view: View, nodes: Vec<String>) -> Self {
        Self {
            screen: Screen {
                view,
                ..Screen::default()
            },
            nodes,
            ..Self::default()
        }
    }

    /// Handles a key. Returns `false` to quit.
    pub(super) fn press(&mut self, key: KeyCode) -> bool {
        let view = &mut self.screen.view;
        match (&mut self.typed, key) {
            (Some(typed), KeyCode::Char(letter)) => typed.push(letter),
            (Some(typed), KeyCode::Backspace) => _ = typed.pop(),
            (Some(_), KeyCode::Enter) => {
                if let Some(search) = self.typed.take().filter(|search| *search != view.search) {
                    view.search = search;
                    view.offset = 0;
                    self.screen.clear();
                }
            }
            (Some(_), KeyCode::Esc) => self.typed = None,
            (Some(_), _) => {}
            (None, KeyCode::Char('q')) => return false,
            (None, KeyCode::Char('/')) => self.typed = Some(String::new()),
            (None, KeyCode::Esc | KeyCode::Backspace) => self.go_back(),
            (None, KeyCode::Char('n'))
                if !matches!(view.topic, Topic::Load(_)) && self.nodes.len() > 1 =>
            {
                view.node = (view.node + 1) % self.nodes.len();
                view.offset = 0;
                self.screen.clear();
            }
            (None, KeyCode::Char(digit @ '1'..='6')) => self.switch(digit),
            (None, KeyCode::Enter | KeyCode::Char('f' | 'b' | 'c' | 't' | 'p')) => self.step(key),
            (None, _) => self.screen.press(key),
        }
        true
    }

    fn go_back(&mut self) {
        let view = &mut self.screen.view;
        if !view.search.is_empty() {
            view.search.clear();
            view.offset = 0;
        } else if let Some(earlier) = self.earlier.pop() {
            self.screen = earlier;
        }
    }

    fn switch(&mut self, digit: char) {
        let topic = match digit {
            '1' => Topic::Load(By::Service),
            '2' => Topic::Load(By::Workload),
            '3' => Topic::Load(By::Zone),
            '4' => Topic::Load(By::Connection),
            '5' => Topic::Services,
            _ => Topic::Maps,
        };
        self.open(topic, String::new());
        self.earlier.clear();
    }

    /// Opens the selected map, or other rows of the selected Service.
    fn step(&mut self, key: KeyCode) {
        let view = &self.screen.view;
        let row = self.screen.selected();
        if let (Topic::Maps, KeyCode::Enter, Some(row)) = (&view.topic, key, row) {
            return self.open(Topic::Map(row.key.clone()), String::new());
        }

        let map = |name: &str| Topic::Map(name.to_owned());
        let topic = match key {
            KeyCode::Char('b') => map("BACKENDS"),
            KeyCode::Char('c') => Topic::Load(By::Connection),
            KeyCode::Char('t') => map("CONNTRACK"),
            KeyCode::Char('p') => map("POLICY"),
            KeyCode::Enter if view.topic == map("SVC") => map("BACKENDS"),
            KeyCode::Enter if view.topic == map("BACKENDS") => Topic::Load(By::Connection),
            _ => map("SVC"),
        };

        let service = row
            .filter(|_| view.service.is_empty())
            .map_or(&view.service, |row| &row.service);
        if !service.is_empty() {
            self.open(topic, service.clone());
        }
    }

    /// The screens of one Service replace each other.
    fn open(&mut self, topic: Topic, service: String) {
        let view = View {
            topic,
            service,
            node: self.screen.view.node,
            ..View::default()
        };

        if view != self.screen.view {
            let former = std::mem::replace(
                &mut self.screen,
                Screen {
                    view,
                    ..Screen::default()
                },
            );
            self.earlier
                .extend(former.view.service.is_empty().then_some(former));
        }
    }
}

impl Screen {
    pub(super) fn selected(&self) -> Option<&Row> {
        self.sheet.rows.get(self.cursor)
    }

    /// Replaces the rows. The cursor follows its row, unless it is at the top.
    pub(super) fn show(&mut self, mut sheet: Sheet) {
        // The node searches maps, because only a page of them is here.
        if !matches!(self.view.topic, Topic::Map(_)) {
            sheet
                .rows
                .retain(|row| has_words(&row.cells, &self.view.search));
            sheet.matched = sheet.rows.len();
        }

        let key = self
            .selected()
            .filter(|_| self.cursor > 0)
            .map(|row| row.key.clone());
        self.sheet = sheet;
        self.sort_rows();
        let found = self
            .sheet
            .rows
            .iter()
            .position(|row| Some(&row.key) == key.as_ref());
        self.cursor = found
            .unwrap_or(self.cursor)
            .min(self.sheet.rows.len().saturating_sub(1));
    }

    fn clear(&mut self) {
        self.sheet = Sheet::default();
        self.cursor = 0;
    }

    fn press(&mut self, key: KeyCode) {
        let last = self.sheet.rows.len().saturating_sub(1);
        let columns = self.sheet.columns.len();
        match key {
            KeyCode::Down | KeyCode::Char('j') => self.cursor = last.min(self.cursor + 1),
            KeyCode::Up | KeyCode::Char('k') => self.cursor = self.cursor.saturating_sub(1),
            KeyCode::PageDown => self.cursor = last.min(self.cursor + PAGE_ROWS),
            KeyCode::PageUp => self.cursor = self.cursor.saturating_sub(PAGE_ROWS),
            KeyCode::Home => self.cursor = 0,
            KeyCode::End => self.cursor = last,
            KeyCode::Right => {
                self.skipped_columns = columns.saturating_sub(2).min(self.skipped_columns + 1);
            }
            KeyCode::Left => self.skipped_columns = self.skipped_columns.saturating_sub(1),
            KeyCode::Char('J') => self.skipped_lines += 1,
            KeyCode::Char('K') => self.skipped_lines = self.skipped_lines.saturating_sub(1),
            KeyCode::Char('s') => {
                self.sort = Some(self.sort.map_or(0, |column| column + 1))
                    .filter(|column| *column < columns);
                self.sort_rows();
            }
            KeyCode::Char(']') if self.view.offset + self.sheet.rows.len() < self.sheet.matched => {
                self.view.offset += PAGE_ENTRIES_MAX;
                self.clear();
            }
            KeyCode::Char('[') if self.view.offset > 0 => {
                self.view.offset -= PAGE_ENTRIES_MAX;
                self.clear();
            }
            _ => {}
        }
    }

    /// Numbers descend, and texts ascend.
    fn sort_rows(&mut self) {
        let Some(column) = self.sort else { return };
        let number = |row: &Row| {
            let number = row.numbers.get(column).copied().flatten();
            number
                .or_else(|| row.cells.get(column)?.parse().ok())
                .unwrap_or(f64::MIN)
        };
        let by_text = |a: &Row, b: &Row| a.cells.get(column).cmp(&b.cells.get(column));
        self.sheet
            .rows
            .sort_by(|a, b| number(b).total_cmp(&number(a)).then_with(|| by_text(a, b)));
    }
}

/// Whether each word of `search` is part of one of the texts, in any case.
fn has_words(texts: &[String], search: &str) -> bool {
    let text = texts.join(" ").to_lowercase();
    search
        .to_lowercase()
        .split_whitespace()
        .all(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cursor_follows_its_service_through_refreshes_and_steps() {
        let row = |name: &str| Row {
            key: name.to_owned(),
            service: name.to_owned(),
            ..Row::default()
        };
        let sheet = |names: [&str; 3]| Sheet {
            rows: names.map(row).into(),
            ..Sheet::default()
        };
        let mut state = State::default();
        state.screen.show(sheet(["a", "b", "c"]));
        state.press(KeyCode::Down);
        state.screen.show(sheet(["c", "a", "b"]));
        assert!("fbp/q".chars().all(|key| state.press(KeyCode::Char(key))));
        let View { topic, service, .. } = &state.screen.view;
        assert_eq!(
            (topic, service.as_str()),
            (&Topic::Map("POLICY".to_owned()), "b")
        );
        assert!(state.press(KeyCode::Esc) && state.press(KeyCode::Esc));
        assert_eq!(
            (&state.screen.view.topic, state.screen.cursor),
            (&Topic::Services, 2)
        );
    }
}
