//! Result table of a comparison.

use std::{collections::BTreeMap, fmt, time::Duration};

use metastore_bench::Figures;

use super::{Stop, cluster::Store, rows::Measured};

/// Measured quantity of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quantity {
    PerSecond,
    MedianUs,
    P99Us,
    CpuUs,
    PeakMib,
    Mib,
    Ms,
    /// Throughput with many keys, in percent of that with few keys.
    PercentOfFew,
    MibPerSecond,
    /// 99th percentile latency of writes during a catch-up, divided by that before it; each is the
    /// median over one-second measurements.
    TimesUndisturbed,
    /// Quantity of a single row, with its unit.
    Named(&'static str),
}

impl Quantity {
    fn unit(self) -> &'static str {
        match self {
            Self::PerSecond => "a second",
            Self::MedianUs => "µs, median",
            Self::P99Us => "µs, p99",
            Self::CpuUs => "µs of processor time each, all members",
            Self::PeakMib => "MiB at most, all members",
            Self::Mib => "MiB, all members",
            Self::Ms => "ms until all members serve",
            Self::PercentOfFew => "% of that with 100,000 keys",
            Self::MibPerSecond => "MiB a second until it serves",
            Self::TimesUndisturbed => "times the p99 of puts before, in the median second",
            Self::Named(unit) => unit,
        }
    }
}

/// Values of both stores, by load and quantity.
#[derive(Debug)]
pub struct Table {
    versions: [String; 2],
    /// Rows in the order in which they were first measured.
    rows: Vec<(String, Quantity)>,
    values: BTreeMap<(String, Quantity), [Vec<f64>; 2]>,
    /// Sentences below the table.
    notes: Vec<String>,
    /// First reason why a measurement of metastore is missing.
    stop: Option<Stop>,
}

impl Table {
    /// Creates an empty table with the versions of both stores.
    pub fn new(versions: [String; 2]) -> Self {
        Self { versions, rows: Vec::new(), values: BTreeMap::new(), notes: Vec::new(), stop: None }
    }

    /// Adds a sentence below the table, unless it is there.
    pub fn note(&mut self, note: impl Into<String>) {
        let note = note.into();
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Notes the requests of a load that failed.
    pub fn note_errors(&mut self, store: Store, name: &str, figures: &Figures) {
        for (kind, count) in &figures.errors {
            self.note(format!("{}, {name}: {count} × {kind}", store.name()));
        }
    }

    /// Notes why a store was not measured to the end.
    pub fn add_stop(&mut self, store: Store, stop: Stop) {
        let note = format!("Not finished with {}: {stop}", store.name());
        eprintln!("{note}");
        self.note(note);
        if store == Store::Metastore {
            self.stop.get_or_insert(stop);
        }
    }

    /// Returns the first reason why a measurement of metastore is missing.
    pub fn stop(&self) -> Option<&Stop> {
        self.stop.as_ref()
    }

    /// Adds the result of a load.
    pub fn add(&mut self, store: Store, measured: &Measured) {
        let figures = &measured.report.figures;
        self.note_errors(store, measured.name, figures);
        for (quantity, value) in [
            (Quantity::PerSecond, figures.per_second),
            (Quantity::MedianUs, figures.latency_us.p50),
            (Quantity::P99Us, figures.latency_us.p99),
            (Quantity::CpuUs, measured.cpu_per_operation.as_secs_f64() * 1e6),
        ] {
            self.add_value(store, measured.name, quantity, value);
        }
    }

    /// Adds the peak memory of a round's members, in bytes.
    pub fn add_memory(&mut self, store: Store, bytes: u64) {
        self.add_value(store, "memory", Quantity::PeakMib, mib(bytes));
    }

    /// Adds one value of a round.
    pub fn add_value(&mut self, store: Store, name: &str, quantity: Quantity, value: f64) {
        let row = (name.to_owned(), quantity);
        if !self.rows.contains(&row) {
            self.rows.push(row.clone());
        }
        let [metastore, etcd] = self.values.entry(row).or_default();
        match store {
            Store::Metastore => metastore.push(value),
            Store::Etcd => etcd.push(value),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [metastore, etcd] = &self.versions;
        writeln!(f, "| load | quantity | {metastore} | {etcd} | ratio |")?;
        write!(f, "|---|---|--:|--:|--:|")?;
        for row in &self.rows {
            let Some([metastore, etcd]) = self.values.get(row) else { continue };
            let (name, quantity) = (&row.0, row.1.unit());
            let (metastore, etcd) = (median(metastore), median(etcd));
            // A ratio to a value that is shown as zero says nothing.
            let ratio = metastore.zip(etcd.filter(|etcd| *etcd >= 0.005));
            let ratio = ratio.map(|(metastore, etcd)| format!("{:.2}", metastore / etcd));
            let [metastore, etcd, ratio] =
                [metastore.map(number), etcd.map(number), ratio].map(Option::unwrap_or_default);
            write!(f, "\n| {name} | {quantity} | {metastore} | {etcd} | {ratio} |")?;
        }
        if !self.notes.is_empty() {
            writeln!(f)?;
        }
        self.notes.iter().try_for_each(|note| write!(f, "\n- {note}"))
    }
}

/// Formats a value with about three digits, or all that it has before the point.
fn number(value: f64) -> String {
    if value >= 100.0 || value.fract() == 0.0 {
        return thousands(value.round() as u64);
    }
    format!("{value:.*}", if value >= 10.0 { 1 } else { 2 })
}

/// Formats a count with commas between the thousands.
pub fn thousands(count: u64) -> String {
    match count / 1_000 {
        0 => count.to_string(),
        more => format!("{},{:03}", thousands(more), count % 1_000),
    }
}

/// Converts a duration to milliseconds.
pub fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns the median: the middle value, or the mean of the two middle values.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() % 2 {
        1 => values.get(middle).copied(),
        _ => Some((values.get(middle.checked_sub(1)?)? + values.get(middle)?) / 2.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_compared_in_the_order_of_the_loads() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0]), Some(2.0));
        let mut table = Table::new(["metastore 1".into(), "etcd 3".into()]);
        for value in [30.0, 90.0, 40.0] {
            table.add_value(Store::Metastore, "put", Quantity::PerSecond, value);
        }
        table.add_value(Store::Etcd, "put", Quantity::PerSecond, 10.0);
        table.add_value(Store::Metastore, "list", Quantity::P99Us, 1.0);
        let expected = "\
            | load | quantity | metastore 1 | etcd 3 | ratio |\n\
            |---|---|--:|--:|--:|\n\
            | put | a second | 40 | 10 | 4.00 |\n\
            | list | µs, p99 | 1 |  |  |";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn numbers_have_three_digits_or_all_before_the_point() {
        let shown = [0.0, 0.031_4, 1.5, 64.62, 999.6, 1_572_864.0].map(number);
        assert_eq!(shown, ["0", "0.03", "1.50", "64.6", "1,000", "1,572,864"]);
    }
}
