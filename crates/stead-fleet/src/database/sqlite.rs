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

/// A stored value, with its storage class.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(String),
    Blob(Vec<u8>),
}

impl Value {
    /// Formats the value as text. NULL and floating-point values become empty strings.
    pub fn text(&self) -> String {
        match self {
            Self::Null | Self::Real(_) => String::new(),
            Self::Integer(number) => number.to_string(),
            Self::Text(text) => text.clone(),
            Self::Blob(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        }
    }
}

/// Values by column name. A column is absent if it was added after the row was written, and then has its default.
pub type Row = BTreeMap<String, Value>;

#[derive(Debug, Clone, Default)]
pub struct Table {
    pub columns: Vec<String>,
    pub rows: Vec<Row>,
}

/// The pages of a database, keyed by page number starting at 1.
#[derive(Debug, Default)]
pub struct Database {
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Database {
    /// Splits a database file into its pages. Returns `None` if its header has no valid page size.
    pub fn from_file(content: &[u8]) -> Option<Self> {
        let page_size = big_endian(content, 16, 2).filter(|size| *size >= 512)? as usize;
        Some(Self { pages: (1..).zip(content.chunks_exact(page_size).map(<[u8]>::to_vec)).collect() })
    }

    /// Adds or replaces a page.
    pub fn write_page(&mut self, number: u64, content: &[u8]) {
        self.pages.insert(number, content.to_vec());
    }

    /// Returns the given columns of every row in a table. Integers are formatted in decimal and NULL becomes an empty
    /// string. Returns `None` if the table or a column does not exist, or if a page is missing or malformed.
    pub fn select(&self, table: &str, columns: &[&str]) -> Option<Vec<Vec<String>>> {
        let table = self.table(table)?;
        let has_columns = columns.iter().all(|column| table.columns.iter().any(|name| name == column));
        let project = |row: &Row| {
            columns.iter().map(|column| row.get(*column).map(Value::text).unwrap_or_default()).collect()
        };
        has_columns.then(|| table.rows.iter().map(project).collect())
    }

    /// Returns the names of all tables, or `None` if the schema is unreadable.
    pub fn table_names(&self) -> Option<BTreeSet<String>> {
        Some(self.definitions()?.into_keys().collect())
    }

    /// Reads a whole table. Returns `None` if it does not exist, or if a page is missing or malformed.
    pub fn table(&self, name: &str) -> Option<Table> {
        let (root, sql) = self.definitions()?.remove(name)?;
        let columns = column_names(&sql)?;
        let name_values = |(rowid, values): (i64, Vec<Value>)| {
            let mut row: Row = columns.iter().cloned().zip(values).collect();
            // An INTEGER PRIMARY KEY is stored as NULL, and its value is the rowid (section 2.3).
            if let Some(id @ Value::Null) = row.get_mut("id") {
                *id = Value::Integer(rowid);
            }
            row
        };
        let rows = self.scan(root)?.into_iter().map(name_values).collect();
        Some(Table { columns, rows })
    }

    /// Returns the root page and the `CREATE TABLE` statement of each table.
    fn definitions(&self) -> Option<BTreeMap<String, (u64, String)>> {
        // The schema table has the columns type, name, tbl_name, rootpage and sql (section 2.6).
        let definition = |(_, row): (i64, Vec<Value>)| match &row[..] {
            [kind, name, _, Value::Integer(root), sql] if kind.text() == "table" => {
                Some((name.text(), (u64::try_from(*root).ok()?, sql.text())))
            }
            _ => None,
        };
        Some(self.scan(1)?.into_iter().filter_map(definition).collect())
    }

    /// Returns the usable part of a page, without the reserved bytes at its end.
    fn page(&self, number: u64) -> Option<&[u8]> {
        let reserved = *self.pages.get(&1).filter(|first| first.starts_with(MAGIC))?.get(20)?;
        let page = self.pages.get(&number)?;
        page.get(..page.len().checked_sub(reserved.into())?).filter(|page| page.len() >= MIN_USABLE_SIZE)
    }

    /// Returns the rowid and values of every row in the table b-tree at `root` (section 1.6).
    fn scan(&self, root: u64) -> Option<Vec<(i64, Vec<Value>)>> {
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
        rows.sort_by_key(|(rowid, _)| *rowid);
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

/// Decodes a record (2.1).
fn record(payload: &[u8]) -> Option<Vec<Value>> {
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
            0 => Value::Null,
            7 => Value::Real(f64::from_bits(big_endian(bytes, 0, 8)?)),
            1..=6 => {
                let unused_bits = 64 - 8 * bytes.len();
                Value::Integer(((big_endian(bytes, 0, bytes.len())? << unused_bits) as i64) >> unused_bits)
            }
            8 | 9 => Value::Integer(i64::from(serial_type == 9)),
            _ if serial_type % 2 == 0 => Value::Blob(bytes.to_vec()),
            _ => Value::Text(String::from_utf8_lossy(bytes).into_owned()),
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
        .map(|text| Some(text.split_whitespace().next()?.trim_matches(['"', '`', ')']).to_owned()))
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
        let values = record(&payload).unwrap();
        assert_eq!(values.iter().map(Value::text).collect::<Vec<_>>(), ["", "-1", "256", "1", "hi"]);
        assert_eq!(values[..2], [Value::Null, Value::Integer(-1)]);
        assert_eq!(record(&payload[..10]), None);
        let sql = "CREATE TABLE \"t\" (\n id INTEGER CHECK (f(a, b)),\n \"key\" TEXT,\n UNIQUE (id, key))";
        assert_eq!(column_names(sql).unwrap(), ["id", "key", "UNIQUE"]);
        assert_eq!(column_names("CREATE TABLE sqlite_sequence(name,seq)").unwrap(), ["name", "seq"]);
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
