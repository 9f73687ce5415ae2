//! Reads the pages of the manual.

use std::{fs, path::Path};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// Parts of a Markdown page that the tests check.
#[derive(Debug, Default)]
pub struct Page {
    /// Path below the root of the repository.
    pub path: String,
    /// Code within lines.
    pub spans: Vec<String>,
    /// Code blocks that are marked as shell, or only indented.
    pub scripts: Vec<String>,
    /// Other code blocks.
    pub blocks: Vec<String>,
    /// Targets of links and images.
    pub links: Vec<String>,
    /// Anchors of the headings, as GitHub names them.
    pub anchors: Vec<String>,
}

impl Page {
    /// Reads the page at a path below the root.
    pub fn load(path: &str) -> Self {
        Self::parse(path, &read(path))
    }

    /// Parses the text of a page.
    pub fn parse(path: &str, markdown: &str) -> Self {
        let mut page = Self { path: path.to_owned(), ..Self::default() };
        // Text since the start of the latest heading or code block.
        let mut text = String::new();
        let mut is_shell = false;
        for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Heading { .. }) => text.clear(),
                Event::Start(Tag::CodeBlock(kind)) => {
                    text.clear();
                    is_shell = match kind {
                        CodeBlockKind::Fenced(language) => language.ends_with("sh"),
                        CodeBlockKind::Indented => true,
                    };
                }
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Text(part) => text += &part,
                Event::Code(code) => {
                    text += &code;
                    page.spans.push(code.into_string());
                }
                Event::End(TagEnd::Heading(_)) => page.add_anchor(&text),
                Event::End(TagEnd::CodeBlock) if is_shell => page.scripts.push(text.clone()),
                Event::End(TagEnd::CodeBlock) => page.blocks.push(text.clone()),
                _ => {}
            }
        }
        page
    }

    fn add_anchor(&mut self, heading: &str) {
        let mut name = heading.to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let numbered = (1..).map(|number| format!("{name}-{number}"));
        let free = [name.clone()].into_iter().chain(numbered).find(|a| !self.anchors.contains(a));
        self.anchors.extend(free);
    }

    /// Returns all code, within lines and in blocks.
    pub fn code(&self) -> impl Iterator<Item = &str> {
        self.spans.iter().chain(&self.scripts).chain(&self.blocks).map(String::as_str)
    }
}

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the text of a file below the root.
pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the paths of all files and directories below a directory, relative to the root.
pub fn paths_below(directory: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(root().join(directory)).expect("list a directory") {
        let entry = entry.expect("an entry of a directory");
        let path = format!("{directory}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            paths.extend(paths_below(&path));
        }
        paths.push(path);
    }
    paths.sort();
    paths
}

/// Returns all pages.
pub fn pages() -> Vec<Page> {
    let mut paths = paths_below("docs");
    paths
        .extend(["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"].map(str::to_owned));
    paths.iter().filter(|path| path.ends_with(".md")).map(|path| Page::load(path)).collect()
}

/// Fails with all findings at once, if there are any.
#[track_caller]
pub fn assert_none(what: &str, findings: &[String]) {
    assert!(findings.is_empty(), "{what}:\n{}", findings.join("\n"));
}
