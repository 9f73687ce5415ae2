//! `export`, and the lines that it and `backup export` write.

use std::{
    fs::File,
    io::{self, BufWriter, Write as _},
    os::fd::AsFd as _,
};

use metastore_proto::mvccpb::KeyValue;

use crate::{
    args::{Raw, ViewOptions},
    client::Client,
    error::Result,
    json,
    output::{json_line, unwritten},
    scan::{Scan, Span},
};

#[derive(Debug, Clone, clap::Args)]
pub struct Export {
    /// Beginning of the keys, such as app/ [default: all keys].
    prefix: Option<Raw>,
    #[command(flatten)]
    view: ViewOptions,
}

impl Export {
    pub(crate) async fn run(self, client: &mut Client) -> Result<()> {
        let span = Span::prefix(&self.prefix.unwrap_or_default().0);
        let view = self.view.resolve(client).await?;
        let mut scan = Scan::new(client, span, view).await?;
        let mut writer = ExportWriter::to_stdout().map_err(unwritten)?;
        while let Some(kv) = scan.next(client).await? {
            writer.write(&kv).map_err(unwritten)?;
        }
        writer.finish().map_err(unwritten)
    }
}

/// Writer of an export. It holds back the closing brace of its last line until it is finished, so that
/// an export that breaks off is no valid JSON. `import --prune` would else delete the keys that it lacks.
#[derive(Debug)]
pub struct ExportWriter {
    output: BufWriter<File>,
    /// Text that ends the last line.
    held_back: &'static str,
}

impl ExportWriter {
    /// Returns a writer to standard output.
    ///
    /// # Errors
    /// When the process may open no more files.
    pub fn to_stdout() -> io::Result<Self> {
        // `Stdout` would pass whole lines on, and keep the open one from a reader if this is killed.
        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(Self { output: BufWriter::new(output), held_back: "" })
    }

    /// Writes a key.
    ///
    /// # Errors
    /// When the output cannot be written.
    pub fn write(&mut self, kv: &KeyValue) -> io::Result<()> {
        let mut line = export_line(kv);
        line.pop();
        line.insert_str(0, self.held_back);
        self.held_back = "}\n";
        // The buffer is emptied only between two calls, so it never ends with a whole line.
        self.output.write_all(line.as_bytes())
    }

    /// Completes the export.
    ///
    /// # Errors
    /// When the output cannot be written.
    pub fn finish(mut self) -> io::Result<()> {
        self.output.write_all(self.held_back.as_bytes())?;
        self.output.flush()
    }
}

/// Returns a key as a line of an export, without the line end.
pub fn export_line(kv: &KeyValue) -> String {
    json_line(&json::pair(kv))
}
