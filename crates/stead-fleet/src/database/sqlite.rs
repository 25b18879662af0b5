//! Reads tables directly from the pages of an SQLite database. Section numbers refer to
//! <https://www.sqlite.org/fileformat2.html>.
//!
//! Only the features that the engines' schemas use are supported: UTF-8 text and rowid tables. This module does not run
//! SQL.

use std::collections::{BTreeMap, BTreeSet};

const MAGIC: &[u8] = b"SQLite format 3\0";
/// Size of the database header at the start of page 1.
const HEADER: usize = 100;
const INTERIOR_TABLE_PAGE: u8 = 5;
const LEAF_TABLE_PAGE: u8 = 13;
/// The smallest usable page size that the format allows (1.3.4).
const MIN_USABLE_SIZE: usize = 480;

/// The pages of a database, keyed by page number starting at 1.
#[derive(Debug, Default)]
pub struct Database {
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Database {
    /// Adds or replaces a page.
    pub fn write_page(&mut self, number: u64, content: &[u8]) {
        self.pages.insert(number, content.to_vec());
    }

    /// Returns the given columns of every row in a table. Integers are formatted in decimal and NULL becomes an empty
    /// string. Returns `None` if the table or a column does not exist, or if a page is missing or malformed.
    pub fn select(&self, table: &str, columns: &[&str]) -> Option<Vec<Vec<String>>> {
        // The schema table has the columns type, name, tbl_name, rootpage and sql (section 2.6).
        let schema = self.scan(1)?;
        let (root, sql) = schema.iter().find_map(|(_, row)| match &row[..] {
            [kind, name, _, root, sql] if kind == "table" && name == table => Some((root, sql)),
            _ => None,
        })?;
        let names = column_names(sql)?;
        let indexes: Vec<usize> = columns
            .iter()
            .map(|column| names.iter().position(|name| name == column))
            .collect::<Option<_>>()?;
        let project = |(rowid, row): (i64, Vec<String>)| {
            let value = |index: &usize| match row.get(*index).map_or("", String::as_str) {
                // An INTEGER PRIMARY KEY is stored as NULL, and its value is the rowid (section 2.3).
                "" if names[*index] == "id" => rowid.to_string(),
                value => value.to_owned(),
            };
            indexes.iter().map(value).collect()
        };
        Some(self.scan(root.parse().ok()?)?.into_iter().map(project).collect())
    }

    /// Returns the usable part of a page, without the reserved bytes at its end.
    fn page(&self, number: u64) -> Option<&[u8]> {
        let reserved = *self.pages.get(&1).filter(|first| first.starts_with(MAGIC))?.get(20)?;
        let page = self.pages.get(&number)?;
        page.get(..page.len().checked_sub(reserved.into())?).filter(|page| page.len() >= MIN_USABLE_SIZE)
    }

    /// Returns the rowid and values of every row in the table b-tree at `root` (section 1.6).
    fn scan(&self, root: u64) -> Option<Vec<(i64, Vec<String>)>> {
        let (mut rows, mut pending) = (Vec::new(), vec![root]);
        // Reject pages that are referenced twice, so that a malformed database cannot cause an endless loop.
        let mut visited = BTreeSet::new();
        while let Some(number) = pending.pop() {
            let page = self.page(number).filter(|_| visited.insert(number))?;
            let header = if number == 1 { HEADER } else { 0 };
            let is_leaf = match page[header] {
                LEAF_TABLE_PAGE => true,
                INTERIOR_TABLE_PAGE => false,
                _ => return None,
            };
            let pointers = header + if is_leaf { 8 } else { 12 };
            for index in 0..big_endian(page, header + 3, 2)? as usize {
                let cell = page.get(big_endian(page, pointers + 2 * index, 2)? as usize..)?;
                if is_leaf {
                    let (size, cell) = varint(cell)?;
                    let (rowid, cell) = varint(cell)?;
                    let payload = self.payload(cell, size.try_into().ok()?, page.len(), &mut visited)?;
                    rows.push((rowid as i64, record(&payload)?));
                } else {
                    pending.push(big_endian(cell, 0, 4)?);
                }
            }
            if !is_leaf {
                pending.push(big_endian(page, header + 8, 4)?);
            }
        }
        rows.sort();
        Some(rows)
    }

    /// Returns the payload of a leaf cell, following overflow pages (sections 1.6 and 1.7).
    fn payload(
        &self,
        cell: &[u8],
        size: usize,
        usable: usize,
        visited: &mut BTreeSet<u64>,
    ) -> Option<Vec<u8>> {
        let (min_local, max_local) = ((usable - 12) * 32 / 255 - 23, usable - 35);
        if size <= max_local {
            return Some(cell.get(..size)?.to_vec());
        }
        let local = Some(min_local + (size - min_local) % (usable - 4)).filter(|local| *local <= max_local);
        let local = local.unwrap_or(min_local);
        let mut payload = cell.get(..local)?.to_vec();
        let mut next = big_endian(cell, local, 4)?;
        while payload.len() < size {
            let page = self.page(next).filter(|_| visited.insert(next))?;
            payload.extend_from_slice(&page[4..]);
            next = big_endian(page, 0, 4)?;
        }
        payload.truncate(size);
        Some(payload)
    }
}

/// Decodes a record (2.1). Floating-point values become empty strings.
fn record(payload: &[u8]) -> Option<Vec<String>> {
    let (header_size, _) = varint(payload)?;
    let (header, mut body) = payload.split_at_checked(header_size.try_into().ok()?)?;
    let (_, mut types) = varint(header)?;
    let mut values = Vec::new();
    while !types.is_empty() {
        let (serial_type, rest) = varint(types)?;
        types = rest;
        let size = match serial_type {
            0 | 8 | 9 => 0,
            1..=4 => serial_type,
            5 => 6,
            6 | 7 => 8,
            10 | 11 => return None,
            _ => (serial_type - 12) / 2,
        };
        let (bytes, rest) = body.split_at_checked(size.try_into().ok()?)?;
        body = rest;
        values.push(match serial_type {
            0 | 7 => String::new(),
            1..=6 => {
                let unused_bits = 64 - 8 * bytes.len();
                (((big_endian(bytes, 0, bytes.len())? << unused_bits) as i64) >> unused_bits).to_string()
            }
            8 | 9 => (serial_type - 8).to_string(),
            _ => String::from_utf8_lossy(bytes).into_owned(),
        });
    }
    Some(values)
}

/// Returns the first word of each definition in a `CREATE TABLE` statement. Table constraints come after all columns,
/// so a column's index in the result is also its index in a record.
fn column_names(sql: &str) -> Option<Vec<String>> {
    let mut depth = 0_i64;
    let definitions = sql.split_once('(')?.1.split(|c| {
        depth += i64::from(c == '(') - i64::from(c == ')');
        c == ',' && depth == 0
    });
    definitions
        .map(|text| Some(text.split_whitespace().next()?.trim_matches(['"', '`']).to_owned()))
        .collect()
}

fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for (index, byte) in bytes.iter().enumerate() {
        if index == 8 {
            return Some((value << 8 | u64::from(*byte), &bytes[9..]));
        }
        value = value << 7 | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Some((value, &bytes[index + 1..]));
        }
    }
    None
}

pub(super) fn big_endian(bytes: &[u8], at: usize, size: usize) -> Option<u64> {
    Some(bytes.get(at..at + size)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn records_and_column_names_are_decoded() {
        let payload = [6, 0, 1, 2, 9, 17, 0xff, 1, 0, b'h', b'i'];
        assert_eq!(record(&payload).unwrap(), ["", "-1", "256", "1", "hi"]);
        assert_eq!(record(&payload[..10]), None);
        let sql = "CREATE TABLE \"t\" (\n id INTEGER CHECK (f(a, b)),\n \"key\" TEXT,\n UNIQUE (id, key))";
        assert_eq!(column_names(sql).unwrap(), ["id", "key", "UNIQUE"]);
    }

    proptest! {
        #[test]
        fn malformed_pages_are_rejected_without_a_panic(
            kind in prop::sample::select(vec![INTERIOR_TABLE_PAGE, LEAF_TABLE_PAGE]),
            mut page in prop::collection::vec(prop_oneof![0..3_u8, any::<u8>()], 512),
        ) {
            page[..MAGIC.len()].copy_from_slice(MAGIC);
            (page[20], page[HEADER]) = (0, kind);
            let mut database = Database::default();
            (1..3).for_each(|number| database.write_page(number, &page));
            prop_assert_eq!(database.select("nodes", &["name"]), None);
        }
    }
}
