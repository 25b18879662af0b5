//! Reads the tables of an SQLite database from a copy in memory.

use rusqlite::{Connection, MAIN_DB, types::ValueRef};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Fields of the database header; see <https://www.sqlite.org/fileformat2.html>, section 1.3.
const JOURNAL_VERSIONS: Range<usize> = 18..20;
const PAGE_COUNT: Range<usize> = 28..32;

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

impl From<ValueRef<'_>> for Value {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(text) => Self::Text(String::from_utf8_lossy(text).into_owned()),
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }
}

/// Values by column name.
pub type Row = BTreeMap<String, Value>;

#[derive(Debug, Clone, Default)]
pub struct Table {
    pub columns: Vec<String>,
    pub rows: Vec<Row>,
}

#[derive(Debug)]
pub struct Database(Connection);

impl Database {
    /// Opens the content of a database file. Most damage shows only when a table is read.
    pub fn from_file(mut content: Vec<u8>) -> Option<Self> {
        // A database in memory cannot have a write-ahead log. Without a page count, SQLite uses the content's size.
        content.get_mut(JOURNAL_VERSIONS)?.fill(1);
        content.get_mut(PAGE_COUNT)?.fill(0);
        let mut connection = Connection::open_in_memory().ok()?;
        // The copy may be damaged, or come from anywhere.
        connection.execute_batch("PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON").ok()?;
        connection.deserialize_read_exact(MAIN_DB, &content[..], content.len(), true).ok()?;
        Some(Self(connection))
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
        // Unlike a view or a virtual table, a table with pages of its own runs no code when it is read.
        let tables =
            self.query("SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND rootpage > 0").ok()?;
        // rusqlite panics if the name of a column is not UTF-8.
        let is_intact = |row: &Row| !row["sql"].text().contains(char::REPLACEMENT_CHARACTER);
        tables.rows.iter().map(|row| is_intact(row).then(|| row["name"].text())).collect()
    }

    /// Reads a whole table. Returns `None` if it does not exist, or if a page is missing or malformed.
    pub fn table(&self, name: &str) -> Option<Table> {
        let name = self.table_names()?.take(name)?.replace('"', "\"\"");
        self.query(&format!("SELECT * FROM \"{name}\" NOT INDEXED ORDER BY rowid")).ok()
    }

    fn query(&self, sql: &str) -> rusqlite::Result<Table> {
        let mut statement = self.0.prepare(sql)?;
        let columns = Vec::from_iter(statement.column_names().map(str::to_owned));
        let named_values = |row: &rusqlite::Row<'_>| {
            let names = columns.iter().cloned().enumerate();
            names.map(|(index, name)| Ok((name, row.get_ref(index)?.into()))).collect()
        };
        let rows = statement.query_map([], named_values)?.collect::<rusqlite::Result<_>>()?;
        Ok(Table { columns, rows })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn file() -> Vec<u8> {
        let mut connection = Connection::open_in_memory().unwrap();
        let sql = "PRAGMA page_size = 512;
            CREATE TABLE nodes (id INTEGER PRIMARY KEY, name TEXT, UNIQUE (name));
            INSERT INTO nodes VALUES (2, 'a'), (1, 'b'), (3, NULL);
            ALTER TABLE nodes ADD state INTEGER DEFAULT 7;
            CREATE VIEW endless AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT i FROM n;";
        connection.execute_batch(sql).unwrap();
        let mut content = connection.serialize(MAIN_DB).unwrap().to_vec();
        // The engines use a write-ahead log.
        content[JOURNAL_VERSIONS].fill(2);
        content
    }

    #[test]
    fn only_tables_are_read_in_the_order_of_their_ids() {
        let database = Database::from_file(file()).unwrap();
        let rows = database.select("nodes", &["id", "name", "state"]).unwrap();
        assert_eq!(rows, [["1", "b", "7"], ["2", "a", "7"], ["3", "", "7"]]);
        assert_eq!(database.select("nodes", &["missing"]), None);
        assert_eq!(database.select("endless", &["i"]), None);
    }

    #[test]
    fn a_table_with_a_missing_page_is_not_read() {
        let mut content = file();
        content[512..1024].fill(0);
        assert_eq!(Database::from_file(content).unwrap().select("nodes", &["id"]), None);
    }

    proptest! {
        #[test]
        fn damage_causes_no_panic(changes in prop::collection::vec((0..1024_usize, any::<u8>()), 1..8)) {
            let mut content = file();
            changes.into_iter().for_each(|(at, byte)| content[at] = byte);
            let _ = Database::from_file(content).and_then(|database| database.table("nodes"));
        }
    }
}
