//! Uploads bases, and the hashes with which a restore is verified.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Archiver, Checkpoint, Leader, Listed, MAX_RETRY_PAUSE, Notice, Store, Tail, Task,
    names::{self, BASES, FILES, HASHES},
};
use crate::{
    check::Hash,
    error::{Fatal, Worked},
    proto::{ArchivePosition, BaseFile, BaseHeader, object_header::Kind},
};

/// Age of a base after which the next change causes a new one. A restore fetches each segment behind
/// its base, however small.
const MAX_BASE_AGE: Duration = Duration::from_hours(24);

/// Longest interval between two surveys. Each lists all objects of the cluster.
const MAX_SURVEY_INTERVAL: Duration = Duration::from_hours(1);

/// Longest interval at which this task looks at the other one.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Knowledge about one span, as of its last survey.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Position of the newest base, if that is complete and for the present recipients.
    pub base: Option<ArchivePosition>,
    /// Bytes of the segments behind that base.
    pub log_bytes: u64,
    /// Index of the newest hash.
    pub hashed: u64,
}

/// State of the task between two rounds.
#[derive(Debug, Default)]
struct Progress {
    span: String,
    /// `None` if a survey is due.
    survey: Option<Survey>,
    /// Time and [`Archiver::shipped_bytes`] at the survey.
    surveyed_ms: u64,
    shipped_bytes: u64,
    /// Immutable files that this leader has uploaded to the span, by name.
    uploaded: BTreeMap<String, BaseFile>,
}

impl<S: Store, L: Leader> Archiver<S, L> {
    /// Uploads a base whenever one is due, and prunes. Returns only if this member must stop.
    pub async fn keep_bases(&self) -> Fatal {
        let mut progress = Progress::default();
        let round = async || {
            // Without a tail the round proves nothing, and the last problem stands.
            let tail = self.known_tail().await;
            if progress.span != tail.span {
                progress = Progress { span: tail.span.clone(), ..Progress::default() };
            }
            let done = self.upkeep(&tail, &mut progress).await;
            done.inspect_err(|_| progress.survey = None)?;
            self.leader.sleep(self.poll_interval()).await;
            Ok(())
        };
        self.repeat(Task::Bases, MAX_RETRY_PAUSE, round).await
    }

    pub(super) fn poll_interval(&self) -> Duration {
        self.options.interval().min(MAX_POLL_INTERVAL)
    }

    async fn known_tail(&self) -> Tail {
        loop {
            match self.tail() {
                Some(tail) => return tail,
                None => self.leader.sleep(self.poll_interval()).await,
            }
        }
    }

    /// Takes the next step: a survey, a base or a hash.
    async fn upkeep(&self, tail: &Tail, progress: &mut Progress) -> Worked<()> {
        let now_ms = self.leader.now_ms();
        let age = |time_ms: u64| Duration::from_millis(now_ms.saturating_sub(time_ms));
        let interval = (self.options.keep / 4).min(MAX_SURVEY_INTERVAL);
        let mut pruned = Ok(());
        if progress.survey.is_none() || age(progress.surveyed_ms) >= interval {
            let (survey, garbage) = self.survey(tail, &mut progress.uploaded).await?;
            self.leader.note(Notice::Base(survey.base));
            self.based_span.replace(survey.base.map(|_| tail.span.clone()).unwrap_or_default());
            progress.survey = Some(survey);
            progress.surveyed_ms = now_ms;
            progress.shipped_bytes = self.shipped_bytes.get();
            // A store that refuses deletions still gets its bases.
            pruned = self.delete(garbage).await;
        }
        let Some(survey) = &mut progress.survey else { return pruned };
        let log_bytes = survey.log_bytes + self.shipped_bytes.get() - progress.shipped_bytes;
        let is_long = log_bytes >= (self.leader.state_bytes() / 2).max(self.options.min_log_bytes);
        let max_age = (self.options.keep / 2).min(MAX_BASE_AGE);
        let is_due = survey.base.is_none_or(|base| {
            tail.header.last_change > base.index && (is_long || age(base.time_ms) >= max_age)
        });
        if is_due {
            progress.survey = None;
            self.take_base(&tail.span, &mut progress.uploaded).await?;
        } else if let Some((index, hash)) = self.leader.checked_hash()
            && index > survey.hashed
            && tail.header.last_change > survey.hashed
        {
            self.store_hash(&tail.span, index, hash).await?;
            survey.hashed = index;
        }
        pruned
    }

    async fn take_base(&self, span: &str, uploaded: &mut BTreeMap<String, BaseFile>) -> Worked<()> {
        self.leader.barrier().await?;
        let checkpoint = self.leader.checkpoint().await?;
        self.leader.barrier().await?;
        let position = checkpoint.position();
        let present = checkpoint.files();
        uploaded
            .retain(|name, file| present.contains(&Listed { name: name.clone(), size: file.size }));
        let mut files = Vec::new();
        for Listed { name, size } in present {
            if let Some(file) = uploaded.get(&name) {
                files.push(file.clone());
                continue;
            }
            let file =
                BaseFile { name, size, uploaded_by: position.index, nonce: self.options.nonce };
            self.upload(span, &checkpoint, &file).await?;
            if checkpoint.is_immutable(&file.name) {
                uploaded.insert(file.name.clone(), file.clone());
            }
            files.push(file);
        }
        let hash = checkpoint.hash();
        drop(checkpoint);
        let segment = self.store_hash(span, position.index, hash).await?.first;
        let chunk_bytes = self.options.object_bytes;
        let base = BaseHeader { position: Some(position), segment, chunk_bytes, files };
        self.put(&names::of_index(span, BASES, position.index), Some(Kind::Base(base)), &[]).await
    }

    async fn upload(&self, span: &str, checkpoint: &L::Checkpoint, file: &BaseFile) -> Worked<()> {
        let chunk_bytes = self.options.object_bytes;
        for (chunk, number) in names::chunks(file, chunk_bytes).zip(0..) {
            let offset = number * chunk_bytes;
            let length = chunk_bytes.min(file.size - offset);
            let content = checkpoint.read(&file.name, offset, length).await?;
            self.put(&format!("{span}/{FILES}/{chunk}"), None, &content).await?;
        }
        Ok(())
    }

    /// Stores a hash once the span's log has reached its index. Returns the span's end then.
    async fn store_hash(&self, span: &str, index: u64, hash: Hash) -> Worked<Tail> {
        self.wanted.set(self.wanted.get().max(index));
        loop {
            let tail = self.known_tail().await;
            if tail.span != span {
                return Err("a new span has begun, and needs a base of its own".into());
            }
            if tail.last_index() >= index {
                self.put(&names::of_index(span, HASHES, index), None, &hash).await?;
                return Ok(tail);
            }
            self.leader.sleep(self.poll_interval()).await;
        }
    }

    async fn put(&self, name: &str, kind: Option<Kind>, body: &[u8]) -> Worked<()> {
        let object = self.archive.seal(name, kind, body)?;
        let bytes = object.len() as u64;
        self.archive.store.put(name, object).await?;
        self.leader.note(Notice::Uploaded(bytes));
        Ok(())
    }
}
