//! Runs the tutorial and the recipes against a playground, and compares their outputs.
//!
//! The first `sh` block of a page starts the playground. In a `console` block, `$ ` begins a command,
//! indented lines continue it, and the rest is its output. The first `js` block begins every other one,
//! whose output is the `text` block behind it. In outputs, `…` stands for any text.

use std::{env, fs, path::Path, process::Stdio};

use metastore_harness::clean_command;
use tempfile::TempDir;

use crate::{
    clients::{NOT_INSTALLED, installed, run},
    playground::{Playground, Site},
    process::skipped,
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_metastore");

/// Line that the shell prints behind the output of each command.
const END: &str = "--- end of the output";

/// A page of the manual with its running playground.
struct Page {
    text: String,
    _playground: Playground,
    dir: TempDir,
}

impl Page {
    fn start(path: &str) -> Self {
        let port = Site::new().port;
        let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path));
        let ports = [("12380", port), ("22380", port + 2), ("32380", port + 4)];
        let replace =
            |text: String, (usual, free): (&str, u16)| text.replace(usual, &free.to_string());
        let text = ports.into_iter().fold(page.expect("the page"), replace);
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = clean_command(PROGRAM);
        command.args(blocks(&text, "sh")[0].split_whitespace().skip(1));
        command.args(["--port", &port.to_string()]).stdin(Stdio::null());
        command.current_dir(&dir).env("TMPDIR", dir.path());
        Self { _playground: Playground::start(command).0, text, dir }
    }

    /// Runs all commands in one shell.
    async fn check_console(&self) {
        let steps = steps(&blocks(&self.text, "console").concat());
        assert!(steps.len() > 10, "the commands were not found");
        // A file, because a watch that is left running would keep a pipe open.
        let mut script = "exec >output 2>&1\n".to_owned();
        for (command, _) in &steps {
            script += &format!("{command}\nprintf '\\n%s\\n' '{END}'\n");
        }
        // On a terminal, curl shows no progress meter beside an answer.
        fs::write(self.dir.path().join(".curlrc"), "no-progress-meter\n").expect("a file");
        let directory = Path::new(PROGRAM).parent().expect("a directory").display();
        let mut shell = clean_command("bash");
        shell.args(["-c", &script]).current_dir(&self.dir).env("CURL_HOME", self.dir.path());
        shell.env("PATH", format!("{directory}:{}", env::var("PATH").unwrap_or_default()));
        shell.env("no_proxy", "*");
        run(shell).await;
        let output = fs::read_to_string(self.dir.path().join("output")).expect("the output");
        let mut outputs = output.split(END);
        for (command, expected) in steps {
            let printed = outputs.next().unwrap_or("the shell has ended");
            assert!(matches(expected.trim(), printed.trim()), "{command}\nprinted: {printed}");
        }
    }

    async fn check_scripts(&self) {
        let Some(modules) = installed("node_modules") else {
            return skipped("the recipes for Node", NOT_INSTALLED);
        };
        let scripts = blocks(&self.text, "js");
        let outputs = blocks(&self.text, "text");
        assert_eq!((scripts.len(), outputs.len()), (6, 5));
        for (script, expected) in scripts[1..].iter().zip(outputs) {
            let module = format!("{}{script}client.close();", scripts[0]);
            let mut node = clean_command("node");
            node.args(["--input-type=module", "--eval", &module]).current_dir(&modules);
            let output = run(node).await;
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{script}{errors}");
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{script}");
        }
    }
}

/// Returns the code blocks in a language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Returns each command of a session with its output.
fn steps(session: &str) -> Vec<(String, String)> {
    let mut steps: Vec<(String, String)> = Vec::new();
    for line in session.lines() {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push((command.to_owned(), String::new())),
            (None, Some((command, _))) if line.starts_with(' ') => *command += &format!("\n{line}"),
            (None, Some((_, output))) => *output += &format!("{line}\n"),
            (None, None) => panic!("an output without a command: {line}"),
        }
    }
    steps
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).filter_map(|skipped| text.get(skipped..)).any(|end| matches(rest, end))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_prints_what_it_shows() {
    Page::start("docs/tutorial.md").check_console().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recipes_print_what_they_show() {
    let page = Page::start("docs/recipes.md");
    page.check_console().await;
    page.check_scripts().await;
}

#[test]
fn only_an_ellipsis_stands_for_other_text() {
    assert!(matches("a…c…", "a\nbc") && matches("", ""));
    assert!(!matches("a…c", "abcd") && !matches("b…", "ab") && !matches("", "error"));
}
