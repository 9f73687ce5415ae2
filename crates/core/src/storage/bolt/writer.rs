//! Writer for bbolt files: appends the pages in order, and writes the meta pages last.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, BufWriter, Write},
    mem,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use super::{
    Error, MAX_BUCKETS, MAX_KEY_LEN, MAX_VALUE_LEN,
    page::{
        BUCKET_FLAG, BranchElement, BucketHeader, ELEMENT_LEN, FIRST_PAGE, HEADER_LEN, Header,
        LeafElement, Meta, PageKind,
    },
};
use crate::storage::Paced;

const PAGE_SIZE: usize = 4096;
const BUFFER_LEN: usize = 256 << 10;

/// Minimum number of children of a branch page. bbolt rebalances pages with fewer.
const MIN_CHILDREN: usize = 2;

/// Maximum buffer capacity in bytes that a page keeps after a large item.
const KEPT_CAPACITY: usize = 1 << 20;

/// Writer for a snapshot file with pages of 4096 bytes.
///
/// Buckets are written one after the other, in any order. The keys of a bucket must ascend. A page
/// is written when it is full, so memory is needed only for one page per level of the current
/// bucket, for its largest item and for the names of the buckets: well below 1 MiB plus that item,
/// whatever the size of the file.
///
/// Until [`finish`](Self::finish) the file has no valid meta page, so every reader refuses the
/// remains after a crash or an error.
#[derive(Debug)]
pub struct Writer {
    output: Output,
    buckets: BTreeMap<Vec<u8>, u64>,
    open: Option<OpenBucket>,
}

#[derive(Debug)]
struct OpenBucket {
    name: Vec<u8>,
    last_key: Vec<u8>,
    tree: Tree,
}

impl Writer {
    /// Creates the file `path`, which must not exist yet. Only its owner can read it.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if it exists or cannot be created.
    pub fn create(path: &Path) -> Result<Self, Error> {
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
        Self::new(file.map_err(|cause| Error::Io(format!("create {}", path.display()), cause))?)
    }

    /// Starts writing to `file`, which must be empty and open for writing.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if it is not empty, [`Error::Io`] if the disk refuses.
    pub fn new(file: File) -> Result<Self, Error> {
        if file.metadata().map_err(write_failed)?.len() != 0 {
            return Err(Error::Refused("a snapshot must begin in an empty file".into()));
        }
        Ok(Self { output: Output::new(file)?, buckets: BTreeMap::new(), open: None })
    }

    /// Ends the current bucket and starts the bucket `name`.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if `name` is empty, longer than [`MAX_KEY_LEN`] or already used, or if
    /// there would be more than [`MAX_BUCKETS`] buckets; [`Error::Io`] if the disk refuses, after
    /// which the file cannot be finished.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        check_key("the name of a bucket", name)?;
        let is_open = self.open.as_ref().is_some_and(|open| open.name == name);
        if is_open || self.buckets.contains_key(name) {
            return Err(Error::Refused(format!("bucket {} exists already", shown(name))));
        }
        if self.buckets.len() + usize::from(self.open.is_some()) >= MAX_BUCKETS {
            return Err(Error::Refused(format!("a file has at most {MAX_BUCKETS} buckets")));
        }
        self.end_bucket()?;
        let tree = Tree::default();
        self.open = Some(OpenBucket { name: name.to_vec(), last_key: Vec::new(), tree });
        Ok(())
    }

    /// Appends `key` with `value` to the current bucket.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if no bucket was started, if `key` is empty, longer than [`MAX_KEY_LEN`]
    /// or not above the previous key, or if `value` is longer than [`MAX_VALUE_LEN`]; [`Error::Io`]
    /// if the disk refuses, after which the file cannot be finished.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let Some(open) = &mut self.open else {
            return Err(Error::Refused("a key needs a bucket to be put into".into()));
        };
        check_key("a key", key)?;
        if value.len() > MAX_VALUE_LEN {
            let (key, len) = (shown(key), value.len());
            let limit = format!("at most {MAX_VALUE_LEN} are possible");
            return Err(Error::Refused(format!("the value of {key} has {len} bytes; {limit}")));
        }
        if key <= open.last_key.as_slice() {
            let (key, last) = (shown(key), shown(&open.last_key));
            return Err(Error::Refused(format!("key {key} comes after {last}: not ascending")));
        }
        open.tree.put(&mut self.output, 0, key, value)?;
        open.last_key.clear();
        open.last_key.extend_from_slice(key);
        Ok(())
    }

    /// Completes the file and makes it durable. Returns it with its length in bytes, a multiple of
    /// 4096. Does not sync the directory.
    ///
    /// # Errors
    ///
    /// [`Error::Io`] if the disk refuses or has refused before.
    pub fn finish(mut self) -> Result<(File, u64), Error> {
        self.end_bucket()?;
        let mut tree = Tree::default();
        for (name, root) in &self.buckets {
            let value = BucketHeader { root: *root }.encode();
            tree.put(&mut self.output, BUCKET_FLAG, name, &value)?;
        }
        let root = tree.finish(&mut self.output)?;
        let freelist = self.output.page(PageKind::Freelist, 0, &[])?;
        self.output.finish(root, freelist)
    }

    fn end_bucket(&mut self) -> Result<(), Error> {
        if let Some(OpenBucket { name, tree, .. }) = self.open.take() {
            let root = tree.finish(&mut self.output)?;
            self.buckets.insert(name, root);
        }
        Ok(())
    }
}

fn check_key(what: &str, key: &[u8]) -> Result<(), Error> {
    match key.len() {
        0 => Err(Error::Refused(format!("{what} must not be empty"))),
        1..=MAX_KEY_LEN => Ok(()),
        len => {
            let text = format!("{what} has {len} bytes; at most {MAX_KEY_LEN} are possible");
            Err(Error::Refused(text))
        }
    }
}

/// Returns the beginning of a key or name, for an error message.
fn shown(key: &[u8]) -> String {
    format!("'{}'", key.get(..64).unwrap_or(key).escape_ascii())
}

fn write_failed(cause: io::Error) -> Error {
    Error::Io("write the snapshot file".into(), cause)
}

/// Output file, to which pages are appended.
#[derive(Debug)]
struct Output {
    file: BufWriter<Paced>,
    next_page: u64,
    /// Whether a write has failed, so that pages are missing.
    failed: bool,
}

impl Output {
    fn new(file: File) -> Result<Self, Error> {
        let file = BufWriter::with_capacity(BUFFER_LEN, Paced::new(file));
        let mut output = Self { file, next_page: FIRST_PAGE, failed: false };
        // Reserves space for the meta pages.
        for _ in 0..FIRST_PAGE {
            output.write(&[0; PAGE_SIZE])?;
        }
        Ok(output)
    }

    fn check_whole(&self) -> Result<(), Error> {
        if self.failed {
            return Err(write_failed(io::Error::other("an earlier write failed")));
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.check_whole()?;
        self.file.write_all(bytes).map_err(|cause| {
            self.failed = true;
            write_failed(cause)
        })
    }

    /// Appends a page with `count` elements and returns its number.
    fn page(&mut self, kind: PageKind, count: usize, parts: &[&[u8]]) -> Result<u64, Error> {
        let len = HEADER_LEN + parts.iter().map(|part| part.len()).sum::<usize>();
        let pages = len.div_ceil(PAGE_SIZE);
        let (Ok(count), Ok(overflow)) = (u16::try_from(count), u32::try_from(pages - 1)) else {
            return Err(Error::Refused("a page is larger than its header can say".into()));
        };
        let id = self.next_page;
        self.write(&Header { id, kind: Some(kind), count, overflow }.encode())?;
        for part in parts {
            self.write(part)?;
        }
        self.write(&[0; PAGE_SIZE][..pages * PAGE_SIZE - len])?;
        self.next_page += pages as u64;
        Ok(id)
    }

    /// Writes the meta pages, once all other pages are durable.
    fn finish(self, root: u64, freelist: u64) -> Result<(File, u64), Error> {
        self.check_whole()?;
        let file = self.file.into_inner().map_err(|error| write_failed(error.into_error()))?;
        let file = file.into_inner().map_err(write_failed)?;
        file.sync_all().map_err(write_failed)?;
        for txid in 0..FIRST_PAGE {
            let header = Header { id: txid, kind: Some(PageKind::Meta), count: 0, overflow: 0 };
            let (page_size, high_water) = (PAGE_SIZE as u32, self.next_page);
            let meta = Meta { page_size, root, freelist, high_water, txid };
            let bytes = [header.encode(), meta.encode()].concat();
            file.write_all_at(&bytes, txid * PAGE_SIZE as u64).map_err(write_failed)?;
        }
        file.sync_all().map_err(write_failed)?;
        Ok((file, self.next_page * PAGE_SIZE as u64))
    }
}

/// Reference to a written page, with the first key in it or below it.
#[derive(Debug)]
struct Child {
    first_key: Vec<u8>,
    id: u64,
}

/// B+ tree under construction. It grows at its right edge, and holds the one unfinished page of
/// each level.
#[derive(Debug, Default)]
struct Tree {
    leaf: Leaf,
    /// The unfinished branch pages, from the lowest level upwards.
    branches: Vec<Branch>,
}

impl Tree {
    fn put(
        &mut self,
        output: &mut Output,
        flags: u32,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Error> {
        if !self.leaf.has_room(key.len() + value.len()) {
            let child = self.leaf.write(output)?;
            self.add(output, 0, child)?;
        }
        self.leaf.put(flags, key, value);
        Ok(())
    }

    /// Adds a page to the branches from `level` upwards.
    fn add(&mut self, output: &mut Output, level: usize, child: Child) -> Result<(), Error> {
        let mut rising = Some(child);
        for level in level.. {
            let Some(child) = rising else { break };
            if level == self.branches.len() {
                self.branches.push(Branch::default());
            }
            let branch = &mut self.branches[level];
            rising = if branch.has_room(child.first_key.len()) {
                None
            } else {
                Some(branch.write_but_last(output)?)
            };
            branch.push(child);
        }
        Ok(())
    }

    /// Writes the unfinished pages and returns the root page.
    ///
    /// A branch exists only above pages that were written, and this adds the last page of the level
    /// below to it. So no branch has a single child.
    fn finish(mut self, output: &mut Output) -> Result<u64, Error> {
        let mut child = self.leaf.write(output)?;
        let mut level = 0;
        while level < self.branches.len() {
            self.add(output, level, child)?;
            child = self.branches[level].write_first(output, usize::MAX)?;
            level += 1;
        }
        Ok(child.id)
    }
}

/// A leaf page that is not written yet.
#[derive(Debug, Default)]
struct Leaf {
    /// Flags, key length and value length of each item.
    items: Vec<(u32, usize, usize)>,
    /// Each key, directly followed by its value.
    data: Vec<u8>,
}

impl Leaf {
    /// Returns whether an item of `len` bytes fits. An empty page accepts any item, and overflows
    /// if necessary.
    fn has_room(&self, len: usize) -> bool {
        let elements = (self.items.len() + 1) * ELEMENT_LEN;
        self.items.is_empty() || HEADER_LEN + elements + self.data.len() + len <= PAGE_SIZE
    }

    fn put(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        self.items.push((flags, key.len(), value.len()));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn write(&mut self, output: &mut Output) -> Result<Child, Error> {
        let mut elements = Vec::with_capacity(self.items.len() * ELEMENT_LEN);
        let mut data_at = 0;
        for (at, (flags, key_len, value_len)) in self.items.iter().copied().enumerate() {
            // The data is at most one page plus one item, so all of these fit.
            let pos = ((self.items.len() - at) * ELEMENT_LEN + data_at) as u32;
            let (key_len, value_len) = (key_len as u32, value_len as u32);
            LeafElement { flags, pos, key_len, value_len }.encode(&mut elements);
            data_at += (key_len + value_len) as usize;
        }
        let id = output.page(PageKind::Leaf, self.items.len(), &[&elements, &self.data])?;
        let key_len = self.items.first().map_or(0, |(_, key_len, _)| *key_len);
        let first_key = self.data[..key_len].to_vec();
        self.items.clear();
        self.data.clear();
        self.data.shrink_to(KEPT_CAPACITY);
        Ok(Child { first_key, id })
    }
}

/// A branch page that is not written yet.
#[derive(Debug, Default)]
struct Branch {
    children: Vec<Child>,
    /// Total length of all keys.
    keys_len: usize,
}

impl Branch {
    /// Returns whether a child with a key of `key_len` bytes fits. A page with long keys overflows
    /// if it would otherwise have fewer than [`MIN_CHILDREN`] children once its last one has moved
    /// to the next page.
    fn has_room(&self, key_len: usize) -> bool {
        let elements = (self.children.len() + 1) * ELEMENT_LEN;
        self.children.len() <= MIN_CHILDREN
            || HEADER_LEN + elements + self.keys_len + key_len <= PAGE_SIZE
    }

    fn push(&mut self, child: Child) {
        self.keys_len += child.first_key.len();
        self.children.push(child);
    }

    /// Writes a page without its last child, which moves to the next page. With one more child,
    /// that page then has [`MIN_CHILDREN`].
    fn write_but_last(&mut self, output: &mut Output) -> Result<Child, Error> {
        self.write_first(output, self.children.len().saturating_sub(1))
    }

    /// Writes a page with the first `count` children and keeps the others.
    fn write_first(&mut self, output: &mut Output, count: usize) -> Result<Child, Error> {
        let rest = self.children.split_off(count.min(self.children.len()));
        let children = mem::replace(&mut self.children, rest);
        self.keys_len = self.children.iter().map(|child| child.first_key.len()).sum();
        let mut elements = Vec::with_capacity(children.len() * ELEMENT_LEN);
        let mut keys = Vec::new();
        for (at, Child { first_key, id }) in children.iter().enumerate() {
            // The data is at most one page plus two keys, so both fit.
            let pos = ((children.len() - at) * ELEMENT_LEN + keys.len()) as u32;
            let element = BranchElement { pos, key_len: first_key.len() as u32, child: *id };
            element.encode(&mut elements);
            keys.extend_from_slice(first_key);
        }
        let id = output.page(PageKind::Branch, children.len(), &[&elements, &keys])?;
        let first_key = children.into_iter().next().map_or_else(Vec::new, |child| child.first_key);
        Ok(Child { first_key, id })
    }
}
