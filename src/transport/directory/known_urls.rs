//! Peer URLs that a member keeps between its starts, and their text in the file `reached-urls`.
//!
//! A line is `ID URL`, or begins with a word. Readers skip the lines that they do not understand, so
//! the file needs no version, and damage to one line costs no other.

use std::{collections::BTreeMap, fmt};

use crate::config::normalize_url;

const CALLED_AT: &str = "called-at";
const FORMER: &str = "former";
const SUGGESTED: &str = "suggested";

/// Knowledge of the members' addresses beside the list of members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownUrls {
    /// URL at which each member was last reached, including this one.
    pub reached: BTreeMap<u64, String>,
    /// URL at which a peer has last reached this member.
    pub called_at: Option<String>,
    /// URL that this member has left, until all peers have followed.
    pub former: Option<String>,
    /// Further URLs of peers that are not reached, the oldest first.
    pub suggested: Vec<(u64, String)>,
}

impl KnownUrls {
    /// Reads the lines that are not damaged.
    pub fn parse(text: &str) -> Self {
        let entry = |id: &str, url| id.parse::<u64>().ok().zip(normalize_url(url).ok());
        let mut known = Self::default();
        for line in text.lines() {
            match *Vec::from_iter(line.split_ascii_whitespace()) {
                [CALLED_AT, url] => known.called_at = normalize_url(url).ok().or(known.called_at),
                [FORMER, url] => known.former = normalize_url(url).ok().or(known.former),
                [id, url] => known.reached.extend(entry(id, url)),
                [SUGGESTED, id, url] => known.suggested.extend(entry(id, url)),
                _ => {}
            }
        }
        known
    }

    /// Returns the former URL for a start: that of a new move, or else that of an unfinished one.
    /// `has_left` says whether this start listens elsewhere than at a URL.
    pub fn former_url(&self, has_left: impl Fn(&str) -> bool) -> Option<String> {
        self.called_at.iter().chain(&self.former).find(|url| has_left(url)).cloned()
    }
}

impl fmt::Display for KnownUrls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reached.iter().try_for_each(|(id, url)| writeln!(f, "{id} {url}"))?;
        self.called_at.iter().try_for_each(|url| writeln!(f, "{CALLED_AT} {url}"))?;
        self.former.iter().try_for_each(|url| writeln!(f, "{FORMER} {url}"))?;
        self.suggested.iter().try_for_each(|(id, url)| writeln!(f, "{SUGGESTED} {id} {url}"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::{btree_map, vec},
        option,
        prelude::*,
    };

    use super::*;

    const URL: &str = r"(https?|unix)://[a-z]{1,6}:[1-9]|https://\[::1\]:2";

    #[test]
    fn the_lines_keep_their_form() {
        let text =
            "1 http://a:1\ncalled-at http://b:2\nformer http://b:4\nsuggested 3 https://c:3\n";
        let known = KnownUrls {
            reached: BTreeMap::from([(1, "http://a:1".to_owned())]),
            called_at: Some("http://b:2".to_owned()),
            former: Some("http://b:4".to_owned()),
            suggested: vec![(3, "https://c:3".to_owned())],
        };
        assert_eq!(known.to_string(), text);
        assert_eq!(KnownUrls::parse(&text.replace('\n', "\r\n")), known);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_damaged_line_affects_no_other(
            reached in btree_map(any::<u64>(), URL, 0..4),
            called_at in option::of(URL),
            former in option::of(URL),
            suggested in vec((any::<u64>(), URL), 0..4),
            damage in "(called-at |former |suggested )?[0-9a-z :/é\\x00]{0,12}",
        ) {
            let known = KnownUrls { reached, called_at, former, suggested };
            prop_assert_eq!(KnownUrls::parse(&format!("{damage}\n{known}{damage}")), known);
        }
    }
}
