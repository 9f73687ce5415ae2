//! Determines the keys that commands read, for the prefetch of an apply batch.

use bytes::Bytes;

use crate::{
    proto::{
        Command,
        command::Op,
        etcdserverpb::{
            PutRequest, RequestOp, TxnRequest, compare::CompareTarget, request_op::Request,
        },
        replicate::Change,
    },
    version::APART,
};

/// Single keys whose newest records the commands of a batch are likely to read. A key may be in
/// several lists. Ranges and nested transactions are not included.
#[derive(Debug, Default)]
pub(super) struct Lookups<'a> {
    /// Whether the changes of the batch must come with the previous states of their keys.
    pub needs_previous: bool,
    /// Keys whose values are needed.
    pub whole: Vec<&'a Bytes>,
    /// Keys that are put or deleted. Their values are needed only if their last changes are
    /// compacted, so that the new changes cannot reference them.
    pub replaced: Vec<&'a Bytes>,
    /// Keys of which only the metadata is needed.
    pub metadata: Vec<&'a Bytes>,
}

impl<'a> Lookups<'a> {
    /// Adds the keys of a command in a log entry of this protocol.
    pub fn add(&mut self, command: &'a Command, protocol: u32) {
        match &command.op {
            Some(Op::Put(put)) => self.add_written(&put.key, false, protocol),
            Some(Op::Delete(delete)) => self.add_written(&delete.key, false, protocol),
            Some(Op::PutRequest(put)) => self.add_written(&put.key, uses_value(put), protocol),
            Some(Op::DeleteRange(delete)) if delete.range_end.is_empty() => {
                self.whole.push(&delete.key);
            }
            Some(Op::Txn(request)) => self.add_txn(request, protocol),
            Some(Op::Replicate(replicate)) => {
                if let Some(Change::Append(append)) = &replicate.change {
                    for change in &append.changes {
                        self.add_written(&change.key, false, protocol);
                    }
                }
            }
            _ => {}
        }
    }

    fn add_txn(&mut self, request: &'a TxnRequest, protocol: u32) {
        for compare in request.compare.iter().filter(|compare| compare.range_end.is_empty()) {
            self.add_read(&compare.key, compare.target() == CompareTarget::Value);
        }
        for operation in &request.success {
            self.add_operation(operation, protocol);
        }
        // Kubernetes reads the key if its comparison fails, which is too seldom to fetch the value.
        for operation in &request.failure {
            if !matches!(operation.request, Some(Request::RequestRange(_))) {
                self.add_operation(operation, protocol);
            }
        }
    }

    fn add_operation(&mut self, operation: &'a RequestOp, protocol: u32) {
        match &operation.request {
            Some(Request::RequestPut(put)) => self.add_written(&put.key, uses_value(put), protocol),
            Some(Request::RequestRange(range)) if range.range_end.is_empty() => {
                self.add_read(&range.key, !range.keys_only && !range.count_only);
            }
            Some(Request::RequestDeleteRange(delete)) if delete.range_end.is_empty() => {
                self.whole.push(&delete.key);
            }
            _ => {}
        }
    }

    fn add_read(&mut self, key: &'a Bytes, uses_value: bool) {
        if uses_value { self.whole.push(key) } else { self.metadata.push(key) }
    }

    fn add_written(&mut self, key: &'a Bytes, uses_value: bool, protocol: u32) {
        if uses_value || self.needs_previous || protocol < APART {
            self.whole.push(key);
        } else {
            self.replaced.push(key);
        }
    }
}

/// Returns whether a put returns or keeps the previous value.
pub(super) fn uses_value(put: &PutRequest) -> bool {
    put.prev_kv || put.ignore_value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{Compare, RangeRequest};

    fn operation(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[test]
    fn single_keys_are_prefetched_and_their_values_only_where_they_are_used() {
        let put = |key: &'static str, prev_kv| {
            operation(Request::RequestPut(PutRequest {
                key: key.into(),
                prev_kv,
                ..Default::default()
            }))
        };
        let range = |key: &'static str, end: &'static str| {
            let range =
                RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            operation(Request::RequestRange(range))
        };
        let compare = |key: &'static str, end: &'static str, target: CompareTarget| Compare {
            key: key.into(),
            range_end: end.into(),
            target: target.into(),
            ..Compare::default()
        };
        let request = TxnRequest {
            compare: vec![
                compare("a", "", CompareTarget::Mod),
                compare("b", "c", CompareTarget::Mod),
                compare("c", "", CompareTarget::Value),
            ],
            success: vec![put("d", false), range("e", "f"), range("f", "")],
            failure: vec![range("g", ""), put("h", true)],
        };
        let command = Command { op: Some(Op::Txn(request)), ..Command::default() };
        let lists = |needs_previous, protocol| {
            let mut lookups = Lookups { needs_previous, ..Lookups::default() };
            lookups.add(&command, protocol);
            [lookups.whole, lookups.replaced, lookups.metadata]
                .map(|keys| keys.iter().map(|key| char::from(key[0])).collect::<String>())
        };
        assert_eq!(lists(false, APART), ["cfh", "d", "a"]);
        assert_eq!(lists(true, APART), ["cdfh", "", "a"]);
        assert_eq!(lists(false, APART - 1), ["cdfh", "", "a"]);
    }
}
