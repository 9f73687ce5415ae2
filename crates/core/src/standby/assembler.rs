//! Turns the events of a watch, or the changes of a copy, into commands of bounded size.

use std::mem;

use super::Options;
use crate::proto::{
    CopiedChange, CopiedChanges, Install, Stage,
    mvccpb::{Event, event::EventType},
    replicate::Change,
};

/// Number of deletions from which a command of whole revisions is full, and above which a revision
/// is staged. A deletion is small, but a member loads the value that it removes. Only an
/// installation does that in bounded steps.
const MAX_APPENDED_DELETIONS: usize = 32;

/// Changes for one command.
#[derive(Debug, Default)]
struct Part {
    changes: Vec<CopiedChange>,
    bytes: usize,
    deletions: usize,
}

impl Part {
    fn push(&mut self, change: CopiedChange) {
        self.bytes += change.key.len() + change.value.len();
        self.deletions += usize::from(change.version == 0);
        self.changes.push(change);
    }

    fn is_full(&self, options: &Options) -> bool {
        self.changes.len() >= options.max_part_changes || self.bytes >= options.max_part_bytes
    }

    fn take(&mut self, after: u64) -> CopiedChanges {
        CopiedChanges { after, changes: mem::take(self).changes }
    }
}

/// Collects changes that have to appear at once. It stages them when they outgrow one command.
#[derive(Debug)]
pub(super) struct Stager {
    /// Revision of the store before the changes.
    after: u64,
    part: Part,
    /// Number of parts that were staged.
    parts: u64,
}

impl Stager {
    pub fn new(after: u64) -> Self {
        Self { after, part: Part::default(), parts: 0 }
    }

    /// Adds a change. Returns the command for those before it, if they fill a part.
    pub fn push(&mut self, change: CopiedChange, options: &Options) -> Option<Change> {
        let stage = self.part.is_full(options).then(|| self.stage());
        self.part.push(change);
        stage
    }

    fn stage(&mut self) -> Change {
        let stage = Stage { part: self.parts, changes: Some(self.part.take(self.after)) };
        self.parts += 1;
        Change::Stage(stage)
    }

    /// Returns the commands that stage the rest and install everything. There is always a part,
    /// because part 0 drops what an interrupted attempt has left.
    pub fn install(mut self, revision: u64, compacted: u64) -> [Change; 2] {
        let stage = self.stage();
        let install = Install { after: self.after, parts: self.parts, revision, compacted };
        [stage, Change::Install(install)]
    }
}

/// The source has not sent the next revision.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap;

/// Assembles whole revisions from the events of a watch.
#[derive(Debug)]
pub(super) struct Assembler<'a> {
    options: &'a Options,
    /// Revision of the store when the watch began. Events up to it are skipped.
    first: u64,
    /// Whole revisions that are in no command yet, and the revision before them.
    whole: Part,
    whole_after: u64,
    /// The changes so far of the revision after all whole ones, and their number.
    open: Stager,
    open_changes: u32,
    /// Commands to propose, in order.
    commands: Vec<Change>,
}

impl<'a> Assembler<'a> {
    /// Begins after this revision of the store.
    pub fn new(revision: u64, options: &'a Options) -> Self {
        Self {
            options,
            first: revision,
            whole: Part::default(),
            whole_after: revision,
            open: Stager::new(revision),
            open_changes: 0,
            commands: Vec::new(),
        }
    }

    /// Adds the next event. Every revision has at least one, so a missing revision shows.
    pub fn push(&mut self, event: Event) -> Result<(), Gap> {
        let is_deletion = event.r#type() == EventType::Delete;
        let pair = event.kv.unwrap_or_default();
        let revision = pair.mod_revision.cast_unsigned();
        if revision <= self.first {
            return Ok(());
        }
        if revision != self.open.after + 1 {
            self.end_revision();
        }
        if revision != self.open.after + 1 {
            return Err(Gap);
        }
        let deletion =
            CopiedChange { key: pair.key, revision, sub: self.open_changes, ..Default::default() };
        let change = match is_deletion {
            true => deletion,
            false => CopiedChange {
                version: pair.version.cast_unsigned(),
                create_revision: pair.create_revision.cast_unsigned(),
                lease: pair.lease,
                value: pair.value,
                ..deletion
            },
        };
        self.open_changes = self.open_changes.saturating_add(1);
        if let Some(stage) = self.open.push(change, self.options) {
            self.flush();
            self.commands.push(stage);
        }
        Ok(())
    }

    /// Notes that the last revision has no further events.
    pub fn end_revision(&mut self) {
        if mem::take(&mut self.open_changes) == 0 {
            return;
        }
        let revision = self.open.after + 1;
        if self.open.parts > 0 || self.open.part.deletions > MAX_APPENDED_DELETIONS {
            self.flush();
            let staged = mem::replace(&mut self.open, Stager::new(revision));
            self.commands.extend(staged.install(revision, 0));
            self.whole_after = revision;
            return;
        }
        for change in mem::replace(&mut self.open, Stager::new(revision)).part.changes {
            self.whole.push(change);
        }
        if self.whole.is_full(self.options) || self.whole.deletions >= MAX_APPENDED_DELETIONS {
            self.flush();
        }
    }

    /// Makes a command of the whole revisions, if there are any.
    pub fn flush(&mut self) {
        if !self.whole.changes.is_empty() {
            let after = mem::replace(&mut self.whole_after, self.open.after);
            self.commands.push(Change::Append(self.whole.take(after)));
        }
    }

    /// Takes the commands that are complete.
    pub fn take_commands(&mut self) -> Vec<Change> {
        mem::take(&mut self.commands)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::proto::mvccpb::KeyValue;

    fn event(revision: i64) -> Event {
        let pair = KeyValue { key: "k".into(), mod_revision: revision, ..KeyValue::default() };
        Event { kv: Some(pair), ..Event::default() }
    }

    fn show(command: &Change) -> String {
        let positions = |changes: &CopiedChanges| -> String {
            changes.changes.iter().map(|it| format!(" {}.{}", it.revision, it.sub)).collect()
        };
        match command {
            Change::Append(append) => format!("after {}:{}", append.after, positions(append)),
            Change::Stage(Stage { part, changes: Some(changes) }) => {
                format!("part {part} after {}:{}", changes.after, positions(changes))
            }
            Change::Install(it) => format!("install {} parts as {}", it.parts, it.revision),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn small_revisions_share_a_command_and_a_large_one_is_staged() {
        let options =
            Options { max_part_changes: 3, ..Options::new(String::new(), Duration::ZERO) };
        let mut assembler = Assembler::new(4, &options);
        for revision in [4, 5, 6, 6, 7, 8, 8, 8, 8, 9, 10] {
            assembler.push(event(revision)).unwrap();
        }
        assembler.flush();
        let commands: Vec<_> = assembler.take_commands().iter().map(show).collect();
        let expected = [
            "after 4: 5.0 6.0 6.1",
            "after 6: 7.0",
            "part 0 after 7: 8.0 8.1 8.2",
            "part 1 after 7: 8.3",
            "install 2 parts as 8",
            "after 8: 9.0",
        ];
        assert_eq!(commands, expected, "revision 10 may have more events");
        assert_eq!(assembler.push(event(12)), Err(Gap));
    }

    #[test]
    fn a_revision_with_many_deletions_is_staged() {
        let options = Options::new(String::new(), Duration::ZERO);
        let mut assembler = Assembler::new(4, &options);
        assembler.push(event(5)).unwrap();
        for _ in 0..=MAX_APPENDED_DELETIONS {
            assembler.push(Event { r#type: EventType::Delete.into(), ..event(6) }).unwrap();
        }
        assembler.end_revision();
        let commands: Vec<_> = assembler.take_commands().iter().map(show).collect();
        assert_eq!([&commands[0], &commands[2]], ["after 4: 5.0", "install 1 parts as 6"]);
    }
}
