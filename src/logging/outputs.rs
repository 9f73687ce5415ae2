//! Destinations of log lines.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Write},
    sync::Arc,
};

use crate::error::Fatal;

/// Destinations that all receive every line. The default is standard error.
#[derive(Debug, Clone)]
pub struct Outputs(Arc<[Output]>);

#[derive(Debug)]
enum Output {
    Stderr,
    Stdout,
    File(File),
}

impl Default for Outputs {
    fn default() -> Self {
        Self(Arc::new([Output::Stderr]))
    }
}

impl Outputs {
    /// Opens the destinations of `--log-outputs`. Files are appended to.
    ///
    /// # Errors
    /// Fails if a file cannot be opened.
    pub fn open(names: &[String]) -> Result<Self, Fatal> {
        let names = names.iter().map(|name| match name.as_str() {
            // systemd connects standard error to the journal.
            "default" | "systemd/journal" => "stderr",
            name => name,
        });
        let open = |name: &str| match name {
            "stderr" => Ok(Output::Stderr),
            "stdout" => Ok(Output::Stdout),
            path => File::options().append(true).create(true).open(path).map(Output::File).map_err(
                |cause| {
                    let what = format!("cannot open the log file {path}: {cause}");
                    Fatal::new(what, "correct --log-outputs")
                },
            ),
        };
        let names: BTreeSet<_> = names.collect();
        if names.is_empty() {
            return Ok(Self::default());
        }
        names.into_iter().map(open).collect::<Result<_, _>>().map(Self)
    }
}

impl Write for Outputs {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for output in self.0.iter() {
            // A full disk or a closed pipe must not silence the other destinations.
            let _unheard = match output {
                Output::Stderr => io::stderr().write_all(bytes),
                Output::Stdout => io::stdout().write_all(bytes),
                Output::File(file) => Write::write_all(&mut &*file, bytes),
            };
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
