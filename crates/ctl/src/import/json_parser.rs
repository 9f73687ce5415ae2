//! Parses JSON a piece at a time. serde_json decodes the strings and checks the numbers. On its own
//! it would turn `1.10` into `1.1`, and not tell the line of a value.

use super::{
    text::{Fault, Text, is_line_end, utf8},
    tree::{Kind, MAX_DEPTH, Node, is_literal},
};

pub struct JsonParser<'a, 'b> {
    text: &'a mut Text<'b>,
    depth: usize,
}

impl<'a, 'b> JsonParser<'a, 'b> {
    pub fn new(text: &'a mut Text<'b>) -> Self {
        Self { text, depth: 0 }
    }

    /// Returns the next byte that is not white space.
    pub fn peek(&mut self) -> Option<u8> {
        self.text.skip_while(|byte| byte.is_ascii_whitespace());
        self.text.peek()
    }

    /// Returns the line of the next value.
    pub fn line(&mut self) -> u64 {
        self.peek();
        self.text.line
    }

    fn skip(&mut self, wanted: u8) -> bool {
        self.peek();
        self.text.skip(wanted)
    }

    fn expected(&mut self, what: &str) -> Fault {
        let cause = match self.peek() {
            None => format!("the JSON ends where {what} is expected"),
            Some(b'/' | b'#') => "JSON does not allow the comment".into(),
            Some(_) => format!("the JSON needs {what}"),
        };
        Fault::at(self.text.line, cause)
    }

    /// Reads a whole value.
    pub fn node(&mut self) -> Result<Node, Fault> {
        let line = self.line();
        let kind = match self.peek() {
            Some(b'"') => Kind::Text(self.string()?),
            Some(b'[') => {
                let mut items = Vec::new();
                self.array(|parser| parser.node().map(|item| items.push(item)))?;
                Kind::List(items)
            }
            Some(b'{') => {
                let mut fields = Vec::new();
                self.object(|parser, name| parser.node().map(|node| fields.push((name, node))))?;
                Kind::Map(fields)
            }
            _ => {
                let mut word = Vec::new();
                self.text.append_while(&mut word, |byte| {
                    byte.is_ascii_alphanumeric() || b"+-.".contains(&byte)
                })?;
                match utf8(word, line)? {
                    word if word == "null" => Kind::Null,
                    word if is_literal(&word) => Kind::Literal(word),
                    word if word.is_empty() => return Err(self.expected("a value")),
                    _ => return Err(Fault::at(line, "the JSON needs quotes around a word")),
                }
            }
        };
        Ok(Node { line, kind })
    }

    /// Reads an array. `item` has to read one value.
    pub fn array(&mut self, item: impl FnMut(&mut Self) -> Result<(), Fault>) -> Result<(), Fault> {
        self.sequence(*b"[]", item)
    }

    /// Reads an object. `field` gets a name, and has to read its value.
    pub fn object(
        &mut self,
        mut field: impl FnMut(&mut Self, String) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.sequence(*b"{}", |parser| {
            let name = parser.string()?;
            if !parser.skip(b':') {
                return Err(parser.expected("`:`"));
            }
            field(parser, name)
        })
    }

    fn sequence(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        if !self.skip(open) {
            return Err(self.expected(&format!("`{}`", char::from(open))));
        }
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Fault::at(self.text.line, "the JSON is nested too deeply"));
        }
        let mut is_first = true;
        while !self.skip(close) {
            if !is_first && !self.skip(b',') {
                return Err(self.expected(&format!("`,` or `{}`", char::from(close))));
            }
            let line = self.text.line;
            if self.peek() == Some(close) {
                return Err(Fault::at(line, "JSON does not allow the comma behind the last item"));
            }
            is_first = false;
            item(self)?;
        }
        self.depth -= 1;
        Ok(())
    }

    fn string(&mut self) -> Result<String, Fault> {
        if !self.skip(b'"') {
            return Err(self.expected("a name in double quotes"));
        }
        let line = self.text.line;
        let mut token = vec![b'"'];
        loop {
            self.text.append_while(&mut token, |byte| {
                byte != b'"' && byte != b'\\' && !is_line_end(byte)
            })?;
            match self.text.take() {
                Some(b'"') => break,
                Some(b'\\') => token.extend(std::iter::once(b'\\').chain(self.text.take())),
                _ => return Err(Fault::at(line, "a quote is not closed")),
            }
        }
        token.push(b'"');
        serde_json::from_str(&utf8(token, line)?).map_err(|error| {
            // The position in the message counts from the beginning of the string.
            let message = error.to_string();
            let cause = message.split(" at line ").next().unwrap_or_default();
            Fault::at(line, format!("a string is not JSON ({cause})"))
        })
    }
}
