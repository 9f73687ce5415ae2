//! Lines at the foot of a terminal that are redrawn in place, while other output scrolls above them.
//!
//! Between two writes the terminal is in its usual mode, so nothing has to be restored after a signal.

use std::{
    collections::VecDeque,
    env,
    io::{self, IsTerminal as _, Write as _},
};

use terminal_size::{Height, Width, terminal_size_of};

use crate::text::harmless;

/// Number of samples in a [`Sparkline`].
const SPARKLINE_WIDTH: usize = 40;

/// Live part of standard output.
#[derive(Debug)]
pub struct Panel {
    /// Lines on the terminal. The cursor is in the row below them.
    lines: Vec<String>,
}

impl Panel {
    /// Returns an empty panel, unless standard output is no terminal or `TERM` is `dumb` or unset.
    pub fn open() -> Option<Self> {
        let moves_cursor = env::var_os("TERM").is_some_and(|term| term != "dumb");
        (moves_cursor && io::stdout().is_terminal()).then_some(Self { lines: Vec::new() })
    }

    /// Replaces the lines. What does not fit the terminal is cut off.
    ///
    /// # Errors
    /// When the terminal is gone.
    pub fn show(&mut self, lines: &[String]) -> io::Result<()> {
        let erasure = self.erasure();
        self.lines = fitted(lines, size());
        self.draw_after(&erasure)
    }

    /// Prints a text and a line end above the panel. The caller has escaped it.
    ///
    /// # Errors
    /// As [`Panel::show`].
    pub fn print(&self, text: &str) -> io::Result<()> {
        self.draw_after(&format!("{}{text}\n", self.erasure()))
    }

    /// Returns the sequence that moves the cursor to the first line, and erases from there on.
    fn erasure(&self) -> String {
        // A terminal that has become narrower has wrapped the lines.
        let (columns, _) = size();
        let rows = self.lines.iter().map(|line| line.chars().count().div_ceil(columns).max(1));
        match rows.sum::<usize>() {
            0 => String::new(),
            // The first row is erased alone: tmux keeps a copy of a screen that is erased from its top.
            rows => format!("\r\x1b[{rows}A\x1b[2K\x1b[B\x1b[J\x1b[A"),
        }
    }

    fn draw_after(&self, start: &str) -> io::Result<()> {
        // Wrapping is off meanwhile, so that a line with wide characters takes one row too.
        let lines = self.lines.iter().map(|line| format!("\x1b[?7l{line}\x1b[?7h\n"));
        let mut output = io::stdout().lock();
        output.write_all((start.to_owned() + &lines.collect::<String>()).as_bytes())?;
        output.flush()
    }
}

/// Returns the columns and rows of the terminal, or the classic size if it has none.
fn size() -> (usize, usize) {
    let (Width(columns), Height(rows)) =
        terminal_size_of(io::stdout()).unwrap_or((Width(80), Height(24)));
    (columns.max(1).into(), rows.into())
}

/// Escapes lines, and cuts them to a size that leaves a row for the cursor.
fn fitted(lines: &[String], (columns, rows): (usize, usize)) -> Vec<String> {
    let fit = |line: String| match line.chars().count() > columns {
        true => line.chars().take(columns - 1).chain(['…']).collect(),
        false => line,
    };
    lines.iter().take(rows.saturating_sub(1)).map(|line| fit(harmless(line))).collect()
}

/// The newest samples of a rate, as a chart of one line.
#[derive(Debug, Clone, Default)]
pub struct Sparkline(VecDeque<u64>);

impl Sparkline {
    /// Adds a sample, and drops the oldest if the line is full.
    pub fn push(&mut self, sample: u64) {
        if self.0.len() == SPARKLINE_WIDTH {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Returns one bar for each sample. Only zero has none, so that every outage can be seen.
    pub fn bars(&self) -> String {
        const BARS: [char; 9] = ['_', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
        let highest = u128::from(self.0.iter().copied().fold(1, u64::max));
        self.0.iter().map(|&it| BARS[(u128::from(it) * 8).div_ceil(highest) as usize]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut_visibly_and_leave_a_row() {
        let lines = ["2.43MiB", "\u{1b}", "four", "last"].map(String::from);
        assert_eq!(fitted(&lines, (4, 4)), ["2.4…", "\\u0…", "four"]);
    }

    #[test]
    fn a_sparkline_is_scaled_to_its_newest_samples() {
        let mut line = Sparkline::default();
        for sample in [u64::MAX].into_iter().chain([80; SPARKLINE_WIDTH - 3]).chain([0, 1, 40]) {
            line.push(sample);
        }
        assert_eq!(line.bars(), "█".repeat(SPARKLINE_WIDTH - 3) + "_▁▄");
    }
}
