//! The object store, and the faults of the requests to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use metastore_core::{
    archive::{Listed, Store},
    error::Worked,
};

use super::world::{Shared, TICK_MS, sleep};

/// A request that changes the store.
#[derive(Clone)]
enum Write {
    Put(String, Bytes),
    Create(String, Bytes),
    Delete(String),
}

pub struct Bucket {
    pub objects: BTreeMap<String, Bytes>,
    /// Number of requests that have written an object.
    pub uploads: u64,
    /// Time at which the store answers again.
    pub away_until: u64,
    is_encrypted: bool,
    /// Requests that their senders have given up, with the time at which they still arrive.
    late: Vec<(u64, Write)>,
}

impl Bucket {
    pub fn new(is_encrypted: bool) -> Self {
        Self { objects: BTreeMap::new(), uploads: 0, away_until: 0, is_encrypted, late: Vec::new() }
    }

    /// Returns whether a leader without a recipient can tell that it needs one.
    pub fn has_encrypted_segment(&self) -> bool {
        self.is_encrypted && self.objects.keys().any(|name| name.contains("/log/"))
    }

    /// Carries out the late requests that are due. Returns their number.
    pub fn carry_out_late(&mut self, now: u64) -> usize {
        let due: Vec<_> = self.late.extract_if(.., |(arrival, _)| *arrival <= now).collect();
        due.into_iter().map(|(_, write)| self.carry_out(write)).filter(Result::is_ok).count()
    }

    fn carry_out(&mut self, write: Write) -> Worked<()> {
        match write {
            Write::Create(name, _) if self.objects.contains_key(&name) => {
                return Err("the object exists".into());
            }
            Write::Put(name, object) | Write::Create(name, object) => {
                self.uploads += 1;
                self.objects.insert(name, object);
            }
            Write::Delete(name) => drop(self.objects.remove(&name)),
        }
        Ok(())
    }

    /// Returns the objects below a folder, each by the rest of its name.
    fn below(&self, folder: &str) -> Vec<Listed> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let listed = self.objects.iter().filter_map(|(name, object)| {
            Some(Listed { name: name.strip_prefix(&prefix)?.to_owned(), size: object.len() as u64 })
        });
        // No order is promised.
        listed.rev().collect()
    }
}

/// A client of the store.
pub struct SimStore {
    world: Shared,
    is_faulty: bool,
    /// Whether the operator has forgotten to give this member the recipient of an encrypted back-up.
    lacks_recipient: bool,
}

impl SimStore {
    /// Returns the client of a member.
    pub fn faulty(world: &Shared, lacks_recipient: bool) -> Self {
        Self { world: Rc::clone(world), is_faulty: true, lacks_recipient }
    }

    /// Returns a client whose requests take no time and never fail.
    pub fn direct(world: &Shared) -> Self {
        Self { world: Rc::clone(world), is_faulty: false, lacks_recipient: false }
    }

    /// Carries a request or an answer.
    async fn travel(&self) -> Worked<()> {
        if !self.is_faulty {
            return Ok(());
        }
        let ticks = {
            let mut world = self.world.borrow_mut();
            if world.fault(2) { world.dice.between(10, 200) } else { world.fault(100).into() }
        };
        sleep(&self.world, ticks * TICK_MS).await;
        let mut world = self.world.borrow_mut();
        let is_lost = world.now < world.bucket.away_until || world.fault(4);
        if is_lost { Err("the store does not answer".into()) } else { Ok(()) }
    }

    async fn read<T>(&self, read: impl FnOnce(&Bucket) -> T) -> Worked<T> {
        self.travel().await?;
        let found = read(&self.world.borrow().bucket);
        self.travel().await.map(|()| found)
    }

    async fn write(&self, write: Write) -> Worked<()> {
        assert!(!self.lacks_recipient, "a member without the recipient changes the store");
        self.travel().await?;
        {
            let world = &mut *self.world.borrow_mut();
            if world.fault(10) {
                world.bucket.late.push((world.now + world.dice.between(50, 5_000), write));
                return Err("the request has timed out".into());
            }
            world.bucket.carry_out(write)?;
        }
        self.travel().await
    }
}

impl Store for SimStore {
    async fn get(&self, name: &str) -> Worked<Option<Bytes>> {
        self.read(|bucket| bucket.objects.get(name).cloned()).await
    }

    async fn put(&self, name: &str, object: Bytes) -> Worked<()> {
        self.write(Write::Put(name.to_owned(), object)).await
    }

    async fn create(&self, name: &str, object: Bytes) -> Worked<()> {
        self.write(Write::Create(name.to_owned(), object)).await
    }

    async fn list(&self, folder: &str, after: &str) -> Worked<Vec<Listed>> {
        let mut listed = self.read(|bucket| bucket.below(folder)).await?;
        listed.retain(|object| object.name.as_str() > after);
        Ok(listed)
    }

    async fn folders(&self, folder: &str) -> Worked<Vec<String>> {
        let listed = self.read(|bucket| bucket.below(folder)).await?;
        let folders = listed.iter().filter_map(|object| object.name.split_once('/'));
        let folders: BTreeSet<_> = folders.map(|(folder, _)| folder.to_owned()).collect();
        Ok(folders.into_iter().rev().collect())
    }

    async fn delete(&self, mut names: Vec<String>) -> Worked<()> {
        self.world.borrow_mut().note("deletion");
        while !names.is_empty() {
            let next = self.world.borrow_mut().dice.index(names.len());
            self.write(Write::Delete(names.swap_remove(next))).await?;
        }
        Ok(())
    }

    fn recipients_id(&self) -> Bytes {
        let encrypts = self.world.borrow().bucket.is_encrypted && !self.lacks_recipient;
        if encrypts { "key".into() } else { Bytes::new() }
    }

    fn encrypt(&self, body: &[u8]) -> Result<Vec<u8>, String> {
        Ok(body.iter().map(|byte| !byte).collect())
    }

    fn decrypt(&self, body: &[u8]) -> Result<Vec<u8>, String> {
        assert!(!self.is_faulty, "a member decrypts, though it has no key");
        self.encrypt(body)
    }
}
