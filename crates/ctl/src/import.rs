//! `import`. The whole file is checked before the first write.

mod objects;
mod table;

use std::{
    collections::HashSet,
    hash::BuildHasher as _,
    io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, Write},
    path::PathBuf,
};

use bytes::Bytes;
use metastore_proto::{
    etcdserverpb::{TxnRequest, request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};

use crate::{
    args::View,
    client::Client,
    error::{Error, Result, local},
    keys::{MAX_REQUEST, open},
    output::{Output, keys, note, progress, shown},
    plan::{Batches, Consent, Plan},
    scan::Span,
    spool::{Spool, unusable},
    txn::guarded,
};

/// Bytes at the beginning of a file in which its format shows.
const HEAD: usize = 64 << 10;

#[derive(Debug, Clone, clap::Args)]
pub struct Import {
    /// File to read, or - for standard input. Its content shows the format.
    file: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

impl Import {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let name = self.file.display().to_string();
        let pairs = read(open(&self.file).map_err(local(format!("read {name}")))?, &name)?;
        for (count, lost) in [(pairs.leased, "a lease"), (pairs.flagged, "Consul's flags")] {
            if count > 0 {
                note(&format!("{} had {lost}, which the import leaves out", keys(count)));
            }
        }
        let bar = progress("comparing", pairs.seen.len() as u64);
        let (mut batches, mut plan) = (Batches::new(pairs.spool), Plan::new(self.consent)?);
        while let Some((wanted, answer)) = batches.send(client, lookup).await? {
            bar.inc(wanted.len() as u64);
            let (mut found, is_listing) = (answer.responses.into_iter(), plan.is_listing());
            let add = || {
                wanted.into_iter().try_for_each(|mut kv| {
                    let current = match found.next().and_then(|op| op.response) {
                        Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
                        _ => None,
                    };
                    kv.lease = current.as_ref().map_or(0, |current| current.lease);
                    plan.add(out, current, Some(kv))
                })?;
                out.flush()
            };
            if is_listing { bar.suspend(add) } else { add() }?;
        }
        drop(bar);
        plan.apply(client, out).await
    }
}

fn lookup(pairs: &[KeyValue]) -> TxnRequest {
    let reads = pairs.iter().map(|kv| Span::key(kv.key.clone()).request(View::default()));
    guarded(Vec::new(), reads.map(Request::RequestRange))
}

/// Content of a file.
struct Pairs {
    spool: Spool<KeyValue>,
    /// Hashes of the keys. They have a random seed, so a collision would not recur.
    seen: HashSet<u64>,
    leased: u64,
    flagged: u64,
}

impl Pairs {
    fn add(&mut self, key: Bytes, value: Bytes) -> Result<(), String> {
        if key.is_empty() {
            return Err("the key is empty".into());
        }
        if (key.len() + value.len()) as u64 > MAX_REQUEST {
            return Err("the entry is larger than 16 MiB".into());
        }
        if !self.seen.insert(self.seen.hasher().hash_one(&key)) {
            return Err(format!("the key `{}` comes a second time", shown(&key)));
        }
        let kv = KeyValue { key, value, ..KeyValue::default() };
        self.spool.push(&kv).map_err(|error| error.to_string())
    }
}

fn read(input: impl Read, name: &str) -> Result<Pairs> {
    let mut copy = tempfile::tempfile().map_err(unusable)?;
    to_utf8(input, BufWriter::new(&copy)).map_err(local(format!("read {name}")))?;
    copy.rewind().map_err(unusable)?;
    let mut text = BufReader::with_capacity(HEAD, copy);
    let mut pairs = Pairs { spool: Spool::new()?, seen: HashSet::new(), leased: 0, flagged: 0 };
    let parsed = match text.fill_buf().map_err(unusable)?.trim_ascii_start() {
        // A failed export leaves such a file.
        [] => Err("it is empty".into()),
        [b'{' | b'[', ..] => objects::read(text, &mut pairs),
        [b'P', b'K', 3, 4, ..] | [0x1f, 0x8b, ..] => {
            Err("it is a workbook or an archive, not CSV or JSON".into())
        }
        _ => table::read(text, &mut pairs),
    };
    let remedy = "nothing was written; correct the file";
    parsed.map_err(|cause| Error::failed(format!("cannot import {name}: {cause}"), remedy))?;
    Ok(pairs)
}

/// Copies text without its byte order mark. Converts UTF-16, which PowerShell and Excel write.
pub fn to_utf8(mut input: impl Read, mut output: impl Write) -> io::Result<()> {
    let mut head = Vec::new();
    input.by_ref().take(3).read_to_end(&mut head)?;
    let (mark, is_big_endian) = match head[..] {
        [0xef, 0xbb, 0xbf] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        [1..=0x7f, 0, ..] => (0, Some(false)),
        _ => (0, None),
    };
    let mut input = BufReader::new(head[mark..].chain(input));
    let Some(is_big_endian) = is_big_endian else {
        return io::copy(&mut input, &mut output).and_then(|_| output.flush());
    };
    let mut outcome = Ok(());
    let units = std::iter::from_fn(|| {
        if input.fill_buf().is_ok_and(|rest| rest.is_empty()) {
            return None;
        }
        let mut unit = [0; 2];
        input.read_exact(&mut unit).map_err(|cause| outcome = Err(cause)).ok()?;
        Some(if is_big_endian { u16::from_be_bytes(unit) } else { u16::from_le_bytes(unit) })
    });
    for c in char::decode_utf16(units) {
        output.write_all(c.map_err(io::Error::other)?.encode_utf8(&mut [0; 4]).as_bytes())?;
    }
    outcome.and_then(|()| output.flush())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pairs(file: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
        let mut spool = read(file, "file")?.spool;
        Ok(std::iter::from_fn(|| spool.pop_front().unwrap()).map(|kv| (kv.key, kv.value)).collect())
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        for text in [
            "key,value\nä,1\nb,",
            "\"Key\";\"VALUE\";note\r\nä;1;x\r\n;;\r\n\r\nb;;\r\n",
            "sep=;\nSettings of May\n\nvalue;key\n1;ä\nvalue;key\n;b\n",
            "key\tvalue\rä\t1\rb\t\r",
            "key, value\nä, 1\nb, \n",
            "key,value_base64\nä,MQ==\nb,\n",
            "{\"key\":\"ä\",\"value\":\"1\"}\r\n\r\n{\n\"key_base64\":\"Yg==\",\"value\":\"\"}",
            r#"[{"key":"ä","flags":0,"value":"MQ=="},{"Key":"b","Flags":0,"Value":null}]"#,
        ] {
            let marked = format!("\u{feff}{text}");
            let wide: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for file in [text.as_bytes(), marked.as_bytes(), &wide] {
                let expected = [("ä".into(), "1".into()), ("b".into(), "".into())];
                assert_eq!(pairs(file).expect(text), expected, "{text}");
            }
        }
    }

    #[test]
    fn doubtful_files_are_refused_with_the_line() {
        for (file, cause) in [
            (&b"a,1\n"[..], "header"),
            (b"key,value\r\na,1\r\n\r\na,2\r\n", "second time at line 4"),
            (b"\n", "empty"),
            (b"key,value\na,1,5\n", "more fields than the header"),
            (b"key,value\na\n", "the value is missing at line 2"),
            (b"key,value\na,\"1\nb,2\n", "quote is not closed at line 2"),
            (b"key,value\na,\xe4\n", "not UTF-8"),
            (b"key,value\na ,1\n", "white space"),
            (b"\n{\"key\":\"a\",\"value\":1}", "not a string in quotes at line 2"),
            (b"{\"key\":\"a\"}", "the value is missing"),
            (b"{\"key\":\"a\",\"value\":\"", "EOF"),
            (b"[{\"key\":\"a\",\"value\":\"true\"}]", "text or base64"),
        ] {
            let error = pairs(file).expect_err(cause);
            assert!(error.says(cause), "{error}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn exported_bytes_come_back(first: u8, rest: Vec<u8>, value: Vec<u8>) {
            let key = [vec![first], rest].concat().into();
            let kv = KeyValue { key, value: value.into(), ..KeyValue::default() };
            let line = crate::json::pair(&kv).to_string();
            prop_assert_eq!(pairs(line.as_bytes()).unwrap(), [(kv.key, kv.value)]);
        }

        #[test]
        fn quoted_cells_come_back(value in "[a,;\" \t\r\nä]*") {
            let file = format!("key,value\nk,\"{}\"\n", value.replace('"', "\"\""));
            prop_assert_eq!(pairs(file.as_bytes()).unwrap(), [("k".into(), value.into())]);
        }
    }
}
