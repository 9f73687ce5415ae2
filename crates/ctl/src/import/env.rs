//! Reads `.env` files: lines of `NAME=value`. Variables in values are never expanded.

use super::{
    file::{Content, Entry},
    text::{Fault, Text, is_line_end, is_space, utf8},
};

/// Returns the name in the text before an equals sign, if it is one.
fn name(text: &str) -> Option<&str> {
    let text = text.trim();
    let exported = text.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
    let name = exported.map_or(text, str::trim_start);
    let is_name =
        !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "_-./".contains(c));
    is_name.then_some(name)
}

/// Returns whether a line assigns a value to a name.
pub fn is_assignment(line: &str) -> bool {
    line.split_once('=').is_some_and(|(before, _)| name(before).is_some())
}

pub fn read(text: &mut Text, content: &mut Content) -> Result<(), Fault> {
    let mut first_variable = None;
    loop {
        text.skip_while(|byte| byte.is_ascii_whitespace());
        if text.skip(b'#') {
            text.skip_while(|byte| !is_line_end(byte));
            continue;
        }
        if text.peek().is_none() {
            break;
        }
        let line = text.line;
        let mut before = Vec::new();
        text.append_while(&mut before, |byte| byte != b'=' && !is_line_end(byte))?;
        let before = utf8(before, line)?;
        let key = name(&before).filter(|_| text.skip(b'='));
        let key = key.ok_or_else(|| Fault::at(line, "NAME=value is expected"))?;
        let is_spaced = text.peek().is_some_and(is_space);
        text.skip_while(is_space);
        let quote = text.take_if(|byte| matches!(byte, b'"' | b'\''));
        let value = match quote {
            Some(quote) => quoted(text, quote)?,
            None => unquoted(text, is_spaced)?,
        };
        let value = utf8(value, line)?;
        if quote != Some(b'\'') && value.contains('$') {
            first_variable.get_or_insert(line);
        }
        content.add(Entry::new(key.to_owned(), value, line))?;
    }
    content.notes.extend(first_variable.map(|line| {
        format!("variables are not expanded: `$` stays as it is, first at line {line}")
    }));
    Ok(())
}

/// Reads the rest of a line. As in a shell, `#` begins a comment only after white space.
fn unquoted(text: &mut Text, is_spaced: bool) -> Result<Vec<u8>, Fault> {
    let mut value = Vec::new();
    text.append_while(&mut value, |byte| !is_line_end(byte))?;
    if is_spaced && value.starts_with(b"#") {
        return Ok(Vec::new());
    }
    let comment = value.windows(2).position(|pair| is_space(pair[0]) && pair[1] == b'#');
    Ok(value[..comment.unwrap_or(value.len())].trim_ascii_end().to_vec())
}

/// Reads a value behind its opening quote. Only double quotes know escapes.
fn quoted(text: &mut Text, quote: u8) -> Result<Vec<u8>, Fault> {
    let line = text.line;
    let unclosed = || Fault::at(line, "a quote is not closed");
    let mut value = Vec::new();
    loop {
        text.append_while(&mut value, |byte| byte != quote && byte != b'\\' && byte != b'\r')?;
        match text.take().ok_or_else(unclosed)? {
            b'\r' => {
                text.skip(b'\n');
                value.push(b'\n');
            }
            b'\\' => {
                let escape = text.take_if(|byte| quote == b'"' && b"nrt\"\\$".contains(&byte));
                value.push(match escape {
                    Some(b'n') => b'\n',
                    Some(b'r') => b'\r',
                    Some(b't') => b'\t',
                    other => other.unwrap_or(b'\\'),
                });
            }
            _ => break,
        }
    }
    let is_spaced = text.peek().is_some_and(is_space);
    text.skip_while(is_space);
    if text.is_at_line_end() || (is_spaced && text.peek() == Some(b'#')) {
        Ok(value)
    } else if text.line > line {
        // The quote that seemed to close this value opens a later one.
        Err(unclosed())
    } else {
        Err(Fault::at(line, "text follows a closing quote")
            .with_remedy("put the whole value in quotes that it does not contain"))
    }
}
