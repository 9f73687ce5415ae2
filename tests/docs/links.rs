//! Checks that links, anchors and source paths in the manual exist.

use super::page::{Page, assert_none, pages, paths_below, root};

/// Directories with sources.
const SOURCES: [&str; 8] = [".cargo", ".ci", "crates", "deploy", "docs", "scripts", "src", "tests"];

fn broken_links(page: &Page) -> Vec<String> {
    let exists = |link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let has_anchor = |page: &Page| page.anchors.iter().any(|known| known == anchor);
        if file.is_empty() {
            return has_anchor(page);
        }
        let target = root().join(&page.path).with_file_name(file);
        target.exists() && (anchor.is_empty() || has_anchor(&Page::load(&target.to_string_lossy())))
    };
    let broken = page.links.iter().filter(|link| !link.contains("://") && !exists(link));
    broken.map(|link| format!("{}: {link}", page.path)).collect()
}

/// Returns the missing source paths. A page may leave out the first directories of a path.
fn missing_paths(page: &Page) -> Vec<String> {
    let mut known: Vec<_> = SOURCES.into_iter().flat_map(paths_below).collect();
    known.iter_mut().for_each(|path| path.insert(0, '/'));
    let is_source = |word: &&str| {
        let in_sources = word.split_once('/').is_some_and(|(first, _)| SOURCES.contains(&first));
        (in_sources || word.ends_with(".rs")) && !word.contains(['*', '{', '}', '<', '…'])
    };
    let exists = |word: &str| {
        let end = format!("/{}", word.trim_end_matches('/'));
        root().join(word).exists() || known.iter().any(|path| path.ends_with(&end))
    };
    let ends_path = |c: char| c.is_whitespace() || "\"'(),:=#".contains(c);
    let paths = page.code().flat_map(|code| code.split(ends_path)).filter(is_source);
    paths.filter(|path| !exists(path)).map(|path| format!("{}: {path}", page.path)).collect()
}

#[test]
fn links_and_anchors_exist() {
    assert_none("broken links", &pages().iter().flat_map(broken_links).collect::<Vec<_>>());
}

#[test]
fn source_paths_exist() {
    assert_none("missing paths", &pages().iter().flat_map(missing_paths).collect::<Vec<_>>());
}

#[test]
fn broken_links_and_paths_are_found() {
    let text = "# It's `here`\n[a](#its-here) [b](#gone) [c](gone.md) [d](docs/testing.md#testing) \
                [e](docs/testing.md#gone) `src/lib.rs` `lib.rs` `ib.rs` `src/gone`";
    let page = Page::parse("a.md", text);
    assert_eq!(broken_links(&page), ["a.md: #gone", "a.md: gone.md", "a.md: docs/testing.md#gone"]);
    assert_eq!(missing_paths(&page), ["a.md: ib.rs", "a.md: src/gone"]);
}
