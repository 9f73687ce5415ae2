//! Compares the `--cluster` lists of two founders.

use crate::proto::{Founder, FoundingRecord};

/// Returns how the list of member `id` differs from this member's own, with a remedy. Returns
/// `None` if the lists are the same.
pub(super) fn difference(own: &FoundingRecord, id: u64, theirs: &FoundingRecord) -> Option<String> {
    let (here, there) = (missing(own, theirs), missing(theirs, own));
    let difference = match (here.as_str(), there.as_str()) {
        ("", "") => return None,
        (here, "") => format!("the list of member {id} lacks {here}"),
        ("", there) => format!("only the list of member {id} has {there}"),
        (here, there) => format!("this member has {here}, and member {id} has {there}"),
    };
    Some(format!(
        "the --cluster lists of the founders differ: {difference}; start all founders with the same \
         --cluster"
    ))
}

/// Returns the entries of `list` that `other` lacks, in the format of `--cluster`.
fn missing(list: &FoundingRecord, other: &FoundingRecord) -> String {
    let is_same = |a: &Founder, b: &Founder| (a.id, &a.peer_url) == (b.id, &b.peer_url);
    let missing = list.founders.iter().filter(|a| !other.founders.iter().any(|b| is_same(a, b)));
    let entries: Vec<_> = missing.map(|entry| format!("{}={}", entry.id, entry.peer_url)).collect();
    entries.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(urls: &[&str]) -> FoundingRecord {
        let founder = |(id, url): (u64, &&str)| Founder {
            id,
            peer_url: (*url).to_owned(),
            incarnation: id * 7 + urls.len() as u64,
        };
        FoundingRecord { founders: (1..).zip(urls).map(founder).collect() }
    }

    #[test]
    fn the_entries_that_differ_are_named() {
        let own = list(&["http://localhost:1", "http://b:2"]);
        assert_eq!(difference(&own, 2, &own), None);
        for (theirs, named) in [
            (
                list(&["http://127.0.0.1:1", "http://b:2"]),
                "this member has 1=http://localhost:1, and member 2 has 1=http://127.0.0.1:1;",
            ),
            (
                list(&["http://localhost:1", "http://b:2", "http://c:3"]),
                "only the list of member 2 has 3=http://c:3;",
            ),
            (list(&["http://localhost:1"]), "the list of member 2 lacks 2=http://b:2;"),
        ] {
            let text = difference(&own, 2, &theirs).expect("they differ");
            assert!(text.contains(named), "{text}");
        }
    }
}
