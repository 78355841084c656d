//! Submits and completions without options, looked at where they are written: nothing of them is copied.

use super::{Fields, Value, text_again, utf8};

/// A `NewPackage` without options, where it is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlainPackage<'a> {
    pub queue: &'a str,
    pub id: &'a str,
    pub kind: &'a str,
    pub payload: &'a [u8],
    pub content_type: &'a str,
}

/// A `Completion` without children, where it is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlainCompletion<'a> {
    pub queue: &'a str,
    pub id: &'a str,
    pub fence: u64,
    pub result: &'a [u8],
    pub result_content_type: &'a str,
}

/// A `SubmitStreamRequest` of such packages.
#[derive(Default)]
pub struct PlainSubmit<'a> {
    pub seq: u64,
    pub packages: Vec<PlainPackage<'a>>,
    pub atomic: bool,
}

/// A `WorkRequest` with a `Done` of such completions.
#[derive(Default)]
pub struct PlainDone<'a> {
    pub received_fence: u64,
    pub completions: Vec<PlainCompletion<'a>>,
}

/// None: it is not plain, or has more than `most`.
pub fn plain_submit(message: &[u8], most: usize) -> Option<PlainSubmit<'_>> {
    let (mut fields, mut submit, mut queue) = (Fields::lent(message), PlainSubmit::default(), "");
    while !fields.left.is_empty() {
        match fields.next()? {
            (1, Value::Number(seq)) => submit.seq = seq,
            (2, Value::Bytes(package)) => {
                let to = another(&mut submit.packages, message.len() / (1 + package.len()), most)?;
                fields.within(package).plain_package(to, &mut queue)?;
            }
            (3, Value::Number(atomic)) => submit.atomic = atomic != 0,
            _ => return None,
        }
    }
    Some(submit)
}

/// None: it is not plain, or has more than `most`.
pub fn plain_done(message: &[u8], most: usize) -> Option<PlainDone<'_>> {
    let (mut fields, mut done, mut queue) = (Fields::lent(message), PlainDone::default(), "");
    while !fields.left.is_empty() {
        match fields.next()? {
            (1, Value::Number(fence)) => done.received_fence = fence,
            (3, Value::Bytes(items)) => {
                let mut items = fields.within(items);
                while !items.left.is_empty() {
                    let (1, Value::Bytes(item)) = items.next()? else { return None };
                    let to = another(&mut done.completions, message.len() / (1 + item.len()), most)?;
                    items.within(item).plain_completion(to, &mut queue)?;
                }
            }
            _ => return None,
        }
    }
    Some(done)
}

/// One more at the end of a list, to be filled in where it stands; with the first comes room for `about` so many. None: it has `most`.
#[inline]
fn another<T: Default>(list: &mut Vec<T>, about: usize, most: usize) -> Option<&mut T> {
    if list.is_empty() {
        list.reserve(about.min(most));
    }
    (list.len() < most).then(|| list.push(T::default()))?;
    list.last_mut()
}

impl<'a> Fields<'a> {
    #[inline]
    fn plain_package(mut self, package: &mut PlainPackage<'a>, queue: &mut &'a str) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(name)) => package.queue = text_again(name, queue)?,
                (2, Value::Bytes(id)) => package.id = utf8(id)?,
                (3, Value::Bytes(kind)) => package.kind = utf8(kind)?,
                (4, Value::Bytes(payload)) => package.payload = payload,
                (5, Value::Bytes(content_type)) => package.content_type = utf8(content_type)?,
                _ => return None,
            }
        }
        Some(())
    }

    #[inline]
    fn plain_completion(mut self, completion: &mut PlainCompletion<'a>, queue: &mut &'a str) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(name)) => completion.queue = text_again(name, queue)?,
                (2, Value::Bytes(id)) => completion.id = utf8(id)?,
                (3, Value::Number(fence)) => completion.fence = fence,
                (4, Value::Bytes(result)) => completion.result = result,
                (5, Value::Bytes(content_type)) => completion.result_content_type = utf8(content_type)?,
                _ => return None,
            }
        }
        Some(())
    }
}
