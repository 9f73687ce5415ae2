//! Writes log lines to standard error, or to other [`Outputs`].
//!
//! A thread of its own writes them, so that a slow terminal or pipe never blocks the threads of
//! raft. When its queue is full, lines are dropped, and their number is logged instead.

mod outputs;

use std::{
    any::Any,
    io::{self, BufWriter, Write},
    panic::PanicHookInfo,
    sync::Arc,
};

use parking_lot::Mutex;
use slog::{
    Drain, FnValue, Level, LevelFilter, Logger, PushFnValue, PushFnValueSerializer, Record, crit, o,
};
use slog_async::{Async, AsyncGuard, OverflowStrategy};
use slog_json::Json;
use slog_term::{FullFormat, PlainSyncDecorator};
use time::OffsetDateTime;

use crate::config::LogFormat;

pub use outputs::Outputs;

/// Maximum number of queued lines: enough for a burst during a start or an election. A line is well
/// under a kilobyte.
const QUEUED_LINES: usize = 4096;

/// Keeps the log thread running. Dropping the guard writes the queued lines.
///
/// Loggers may outlive the guard. Their later lines are lost.
#[must_use = "logging ends when this is dropped"]
pub struct LogGuard {
    // Shared with the panic hook, which also flushes. Taken once, without waiting for the lock: see
    // `flush`.
    thread: Arc<Mutex<Option<AsyncGuard>>>,
}

impl Drop for LogGuard {
    fn drop(&mut self) {
        flush(&self.thread);
    }
}

/// Starts logging to standard error, for lines of `level` and more severe ones.
///
/// From then on, a panic in any thread is logged as one line and aborts the process. Without the
/// missing thread, the others could no longer keep their guarantees.
pub fn start(format: LogFormat, level: Level) -> (Logger, LogGuard) {
    start_to(Outputs::default(), format, level)
}

/// Does the same as [`start`], with other destinations.
pub fn start_to(outputs: Outputs, format: LogFormat, level: Level) -> (Logger, LogGuard) {
    let (drain, thread) = match format {
        LogFormat::Text => queued(text(outputs.clone())),
        LogFormat::Json => queued(json(outputs.clone())),
        LogFormat::EtcdJson => queued(etcd_json(outputs.clone())),
    };
    let thread = Arc::new(Mutex::new(Some(thread)));
    let hook_thread = Arc::clone(&thread);
    std::panic::set_hook(Box::new(move |panic| {
        flush(&hook_thread);
        log_panic(outputs.clone(), format, panic);
        std::process::abort();
    }));
    let logger = Logger::root(LevelFilter::new(drain, level).ignore_res(), o!());
    (logger, LogGuard { thread })
}

fn queued<D>(drain: D) -> (Async, AsyncGuard)
where
    D: Drain + Send + 'static,
{
    // An error is ignored, because a closed standard error must not stop the node.
    Async::new(drain.ignore_res())
        .chan_size(QUEUED_LINES)
        .overflow_strategy(OverflowStrategy::DropAndReport)
        .thread_name("log".into())
        .build_with_guard()
}

/// Waits until all queued lines are written, and ends the log thread.
///
/// If two threads panic, both may call this at the same time. The second does not wait.
fn flush(thread: &Mutex<Option<AsyncGuard>>) {
    let guard = thread.try_lock().and_then(|mut guard| guard.take());
    drop(guard);
}

fn text<W: Write + Send>(out: W) -> FullFormat<PlainSyncDecorator<W>>
where
    PlainSyncDecorator<W>: slog_term::Decorator,
{
    FullFormat::new(PlainSyncDecorator::new(out))
        .use_custom_timestamp(timestamp)
        .use_original_order()
        .build()
}

/// Writes each line with one system call, so that lines of several processes on one pipe are not
/// mixed.
fn json<W: Write>(out: W) -> Json<BufWriter<W>> {
    // The same keys as slog-json's own, but with the full name of the level, because log collectors
    // do not know `DEBG`.
    let keys = o!(
        "ts" => FnValue(|_: &Record<'_>| {
            let now = OffsetDateTime::now_utc();
            format!("{}.{:09}Z", date_and_time(now), now.nanosecond())
        }),
        "level" => FnValue(|record: &Record<'_>| level_name(record.level())),
        "msg" => PushFnValue(|record: &Record<'_>, value: PushFnValueSerializer<'_>| {
            value.emit(record.msg())
        }),
    );
    Json::new(BufWriter::new(out)).set_flush(true).add_key_value(keys).build()
}

/// Does the same as [`json`], with etcd's fields.
fn etcd_json<W: Write>(out: W) -> Json<BufWriter<W>> {
    // slog writes the last key first.
    let keys = o!(
        "msg" => PushFnValue(|record: &Record<'_>, value: PushFnValueSerializer<'_>| {
            value.emit(record.msg())
        }),
        "caller" => FnValue(|record: &Record<'_>| {
            let path = record.file();
            let start = path.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
            format!("{}:{}", &path[start..], record.line())
        }),
        "ts" => FnValue(|_: &Record<'_>| {
            let now = OffsetDateTime::now_utc();
            format!("{}.{:06}Z", date_and_time(now), now.microsecond())
        }),
        "level" => FnValue(|record: &Record<'_>| etcd_level_name(record.level())),
    );
    Json::new(BufWriter::new(out)).set_flush(true).add_key_value(keys).build()
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::Critical => "CRITICAL",
        Level::Error => "ERROR",
        Level::Warning => "WARN",
        Level::Info => "INFO",
        Level::Debug => "DEBUG",
        Level::Trace => "TRACE",
    }
}

/// Returns the name that etcd's logger has for a level.
fn etcd_level_name(level: Level) -> &'static str {
    match level {
        Level::Critical => "fatal",
        Level::Error => "error",
        Level::Warning => "warn",
        Level::Info => "info",
        Level::Debug | Level::Trace => "debug",
    }
}

/// Writes the present date and time in UTC, as in `2026-01-31T23:59:59.123Z`.
fn timestamp(out: &mut dyn Write) -> io::Result<()> {
    let now = OffsetDateTime::now_utc();
    write!(out, "{}.{:03}Z", date_and_time(now), now.millisecond())
}

/// Returns a time in whole seconds, as in `2026-01-31T23:59:59`.
fn date_and_time(now: OffsetDateTime) -> String {
    let (year, month, day) = now.to_calendar_date();
    let (hour, minute, second) = now.to_hms();
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}", u8::from(month))
}

fn log_panic(outputs: Outputs, format: LogFormat, panic: &PanicHookInfo<'_>) {
    let message = panic_message(panic.payload());
    let place = panic.location().map_or_else(|| "unknown".to_owned(), ToString::to_string);
    let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
    let logger = match format {
        LogFormat::Text => Logger::root(text(outputs).ignore_res(), o!()),
        LogFormat::Json | LogFormat::EtcdJson => {
            let drain = if format == LogFormat::Json { json(outputs) } else { etcd_json(outputs) };
            Logger::root(std::sync::Mutex::new(drain).ignore_res(), o!())
        }
    };
    crit!(logger, "internal error, the process is aborted: {}", message;
        "place" => place, "thread" => thread);
}

/// Returns the message of a panic in one line.
fn panic_message(payload: &dyn Any) -> String {
    let text = payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use slog::info;

    use super::*;

    /// Output of a log, which a test can read while the logger still writes to it.
    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl Write for Output {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Output {
        fn text(&self) -> String {
            String::from_utf8(self.0.lock().clone()).expect("UTF-8")
        }
    }

    #[test]
    fn a_text_line_has_a_utc_time_a_level_the_message_and_its_values_in_order() {
        let output = Output::default();
        let logger = Logger::root(text(output.clone()).ignore_res(), o!());
        info!(logger, "became leader at term {}", 7; "first" => 1, "second" => "two");
        let line = output.text();
        let (time, rest) = line.split_once(' ').expect("a time");
        assert_eq!(time.len(), "2026-01-31T23:59:59.123Z".len());
        assert!(time.ends_with('Z'));
        assert_eq!(rest, "INFO became leader at term 7, first: 1, second: two\n");
    }

    #[test]
    fn a_json_line_is_one_object() {
        let output = Output::default();
        let drain = std::sync::Mutex::new(json(output.clone()));
        let logger = Logger::root(drain.ignore_res(), o!());
        info!(logger, "ready to serve client requests"; "port" => 12380);
        let line = output.text();
        assert_eq!(line.matches('\n').count(), 1);
        let value: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!(value["msg"], "ready to serve client requests");
        assert_eq!(value["level"], "INFO");
        assert_eq!(value["port"], 12380);
        let time = value["ts"].as_str().expect("a time");
        assert_eq!(time.len(), "2026-01-31T23:59:59.123456789Z".len(), "{time}");
    }

    #[test]
    fn levels_have_the_names_that_collectors_know_in_json() {
        let output = Output::default();
        let drain = std::sync::Mutex::new(json(output.clone()));
        let logger = Logger::root(drain.ignore_res(), o!());
        slog::crit!(logger, "1");
        slog::error!(logger, "2");
        slog::warn!(logger, "3");
        slog::debug!(logger, "4");
        let levels: Vec<String> = output
            .text()
            .lines()
            .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"))
            .map(|value| value["level"].as_str().expect("a level").to_owned())
            .collect();
        assert_eq!(levels, ["CRITICAL", "ERROR", "WARN", "DEBUG"]);
    }

    #[test]
    fn dropping_the_guard_writes_all_queued_lines() {
        let output = Output::default();
        let (drain, guard) = queued(text(output.clone()));
        let guard = Mutex::new(Some(guard));
        let logger = Logger::root(drain.ignore_res(), o!());
        for line in 0..1000 {
            info!(logger, "line {}", line);
        }
        flush(&guard);
        assert_eq!(output.text().lines().count(), 1000);
        info!(logger, "too late");
        flush(&guard);
        assert_eq!(output.text().lines().count(), 1000);
    }

    #[test]
    fn a_full_queue_drops_lines_without_blocking_and_says_how_many() {
        let output = Output::default();
        let (drain, guard) = queued(text(output.clone()));
        let logger = Logger::root(drain.ignore_res(), o!());
        let stuck = output.0.lock();
        for line in 0..2 * QUEUED_LINES {
            info!(logger, "line {}", line);
        }
        drop(stuck);
        // The number of dropped lines is logged with the next line that fits into the queue.
        let deadline = Instant::now() + Duration::from_secs(10);
        while !output.text().contains("dropped messages due to channel overflow") {
            assert!(Instant::now() < deadline, "the dropped lines are not reported");
            info!(logger, "one more line");
            std::thread::yield_now();
        }
        drop(guard);
        assert!(output.text().matches(" line ").count() < 2 * QUEUED_LINES, "nothing was dropped");
    }

    #[test]
    fn a_panic_message_is_one_line() {
        assert_eq!(panic_message(&"two\n  lines"), "two lines");
        assert_eq!(panic_message(&String::from("owned")), "owned");
        assert_eq!(panic_message(&7_u8), "no message");
    }
}
