//! Interactive form of `top`.

use std::io;
use std::time::Duration;

use ratatui::backend::TermionBackend;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead as _;
use ratatui::termion::raw::IntoRawMode as _;
use ratatui::termion::screen::IntoAlternateScreen as _;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Row, Table};
use ratatui::{Frame, Terminal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::sheet::Sheet;
use super::{Selection, TopError, View};
use crate::Monitor;
use crate::findings::Severity;
use crate::monitor::State;
use crate::words::{Unit, counted};

/// Time after which the screen is drawn again without a key.
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Keys that wait to be handled; the reader blocks beyond that.
const KEYS_MAX: usize = 64;
/// Least width of a column of numbers, so that the columns stay in place while the values change.
const NUMBER_WIDTH: usize = 7;
const SPACING: u16 = 2;
const HELP: &str = "1-4 view   ←→ sort   r reverse   / filter   ↑↓ scroll   q quit";

/// State of the interaction.
struct Screen {
    selection: Selection,
    /// True while keys go to the filter.
    is_typing: bool,
    /// Index of the first visible row.
    offset: usize,
    /// Number of rows that fit, as last drawn.
    height: usize,
}

/// Shows the tables until the user quits. The terminal is restored also if the future is dropped.
pub async fn interact(monitor: &Monitor, selection: Selection) -> Result<(), TopError> {
    let (mut terminated, mut resized) =
        (signal(SignalKind::terminate())?, signal(SignalKind::window_change())?);
    let mut terminal =
        Terminal::new(TermionBackend::new(io::stdout().into_raw_mode()?.into_alternate_screen()?))?;
    let (sender, mut keys) = mpsc::channel(KEYS_MAX);
    // A read of the terminal cannot be cancelled, so the thread ends with the process.
    std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
        io::stdin().keys().map_while(Result::ok).try_for_each(|key| sender.blocking_send(key))
    })?;
    let mut screen = Screen { selection, is_typing: false, offset: 0, height: 0 };
    loop {
        if keys.is_empty() {
            terminal.draw(|frame| screen.draw(frame, &monitor.view()))?;
        }
        tokio::select! {
            key = keys.recv() => if !key.is_some_and(|key| screen.press(key)) {
                return Ok(());
            },
            _ = terminated.recv() => return Ok(()),
            _ = resized.recv() => {}
            () = tokio::time::sleep(REDRAW_INTERVAL) => {}
        }
    }
}

impl Screen {
    /// Handles a key. Returns false if it ends the program.
    fn press(&mut self, key: Key) -> bool {
        let selection = &mut self.selection;
        let columns = selection.view.columns().len();
        let view = View::ALL.iter().position(|view| *view == selection.view).unwrap_or(0);
        match key {
            Key::Ctrl('c') => return false,
            Key::Esc => (selection.filter, self.is_typing) = (String::new(), false),
            Key::Char('\n') => self.is_typing = false,
            Key::Backspace if self.is_typing => drop(selection.filter.pop()),
            Key::Char(letter) if self.is_typing && !letter.is_control() => selection.filter.push(letter),
            Key::Char('q') => return false,
            Key::Char('/') => (self.is_typing, self.offset) = (true, 0),
            Key::Char('r') => selection.is_reversed = !selection.is_reversed,
            Key::Right | Key::Char('>') => selection.sort = (selection.sort + 1) % columns,
            Key::Left | Key::Char('<') => selection.sort = (selection.sort + columns - 1) % columns,
            Key::Char('\t') => self.show(view + 1),
            Key::BackTab => self.show(view + View::ALL.len() - 1),
            Key::Char(digit @ '1'..='4') => self.show(digit as usize - '1' as usize),
            Key::Down | Key::Char('j') => self.offset = self.offset.saturating_add(1),
            Key::Up | Key::Char('k') => self.offset = self.offset.saturating_sub(1),
            Key::PageDown | Key::Char(' ') => self.offset = self.offset.saturating_add(self.height),
            Key::PageUp => self.offset = self.offset.saturating_sub(self.height),
            Key::Home => self.offset = 0,
            Key::End => self.offset = usize::MAX,
            _ => {}
        }
        true
    }

    fn show(&mut self, index: usize) {
        let view = View::ALL[index % View::ALL.len()];
        let filter = std::mem::take(&mut self.selection.filter);
        self.selection = Selection { view, sort: view.default_sort(), is_reversed: false, filter };
        self.offset = 0;
    }

    fn draw(&mut self, frame: &mut Frame<'_>, state: &State) {
        let sheet = Sheet::of(state, &self.selection);
        let line = Constraint::Length(1);
        let [title, tabs, _, table, notice, help] =
            Layout::vertical([line, line, line, Constraint::Fill(1), line, line]).areas(frame.area());
        frame.render_widget(headline(state), title);
        let tab = |(index, view): (usize, &View)| {
            let tab = Span::raw(format!(" {} {} ", index + 1, view.name()));
            if *view == self.selection.view { tab.reversed().bold() } else { tab }
        };
        frame.render_widget(View::ALL.iter().enumerate().map(tab).collect::<Line<'_>>(), tabs);
        self.draw_table(frame, table, &sheet);
        if let Some(warning) = state.outage.as_ref().or(sheet.warnings.first()) {
            frame.render_widget(Line::raw(warning).yellow(), notice);
        } else if state.stats.latest().is_none() {
            frame.render_widget(Line::raw("measuring…").dim(), notice);
        }
        let (filter, rows) = (&self.selection.filter, counted(sheet.rows.len(), "row"));
        let text = match (self.is_typing, filter.is_empty()) {
            (true, _) => Line::raw(format!("filter: {filter}█   Enter keeps it, Esc clears it")),
            (false, false) => Line::raw(format!("{rows} with \"{filter}\"   Esc all rows   {HELP}")).dim(),
            (false, true) => Line::raw(format!("{rows}   {HELP}")).dim(),
        };
        frame.render_widget(text, help);
    }

    fn draw_table(&mut self, frame: &mut Frame<'_>, area: Rect, sheet: &Sheet) {
        self.height = usize::from(area.height.saturating_sub(1));
        self.offset = self.offset.min(sheet.rows.len().saturating_sub(self.height));
        let lines: Vec<_> =
            sheet.rows.iter().skip(self.offset).take(self.height).map(|row| sheet.line(row)).collect();
        let (sort, mut header) = (self.selection.sort, sheet.header());
        let is_descending = sheet.columns[sort].unit.is_some() != self.selection.is_reversed;
        header[sort].push(if is_descending { '▼' } else { '▲' });
        let width = |index: usize| {
            let widest =
                lines.iter().chain([&header]).map(|line| line[index].chars().count()).max().unwrap_or(0);
            let width = match sheet.columns[index].unit {
                Some(_) => widest.max(NUMBER_WIDTH),
                None => widest.min(usize::from(area.width / 4).max(header[index].len())),
            };
            u16::try_from(width).unwrap_or(u16::MAX)
        };
        let widths: Vec<u16> = (0..header.len()).map(width).collect();
        // The sorted column is always shown, and the others while they fit.
        let mut free = area.width.saturating_sub(widths[sort]);
        let mut fits = |index: usize| {
            let left = free.checked_sub(widths[index].saturating_add(SPACING));
            free = left.unwrap_or(0);
            left.is_some()
        };
        let shown: Vec<usize> = (0..header.len()).filter(|index| *index == sort || fits(*index)).collect();
        let row = |line: &[String]| {
            Row::new(shown.iter().map(|index| match sheet.columns[*index].unit {
                Some(_) => Line::raw(line[*index].clone()).right_aligned(),
                None => Line::styled(shortened(&line[*index], widths[*index]), phase_style(&line[*index])),
            }))
        };
        let table = Table::new(lines.iter().map(|line| row(line)), shown.iter().map(|index| widths[*index]));
        frame.render_widget(table.header(row(&header).bold().underlined()).column_spacing(SPACING), area);
    }
}

/// Returns the cluster's name, its health and its total rates.
fn headline(state: &State) -> Line<'_> {
    let name = state.summary.as_ref().map_or("basalt", |summary| &summary.status.name);
    let problems = state.findings.iter().filter(|finding| finding.severity != Severity::Progress).count();
    let health = match state.findings.first().map(|finding| finding.severity) {
        Some(Severity::Critical) => counted(problems, "problem").red(),
        Some(Severity::Warning) => counted(problems, "problem").yellow(),
        _ if state.is_loaded => "healthy".green(),
        _ => "connecting".dim(),
    };
    let total = state.stats.latest().and_then(|frame| frame.total()).map(|io| io.both());
    let rates = format!(
        "   {} IOPS   {}   latency {}",
        Unit::Count.format(total.map(|flow| flow.operations)),
        Unit::BytesPerSecond.format(total.map(|flow| flow.bytes)),
        Unit::Seconds.format(total.and_then(|flow| flow.latency())),
    );
    Line::from(vec![name.bold(), "   ".into(), health, rates.into()])
}

/// Cuts a text to a width, and marks the cut.
fn shortened(text: &str, width: u16) -> String {
    let width = usize::from(width);
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

fn phase_style(text: &str) -> Style {
    match text {
        "Degraded" => Style::new().fg(Color::Yellow),
        "Unavailable" | "Faulted" | "Offline" => Style::new().fg(Color::Red),
        _ => Style::new(),
    }
}
