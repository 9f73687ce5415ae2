//! Reports skipped tests.

use std::io::{self, Write};

/// Prints to standard error which test was skipped, and why. Does not use a print macro, because
/// the test runner would capture its output.
pub fn skipped(what: &str, why: &str) {
    // A failed write to stderr does not matter.
    let _ = writeln!(io::stderr(), "SKIPPED {what}: {why}");
}
