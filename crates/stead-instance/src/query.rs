//! Reads rows from the database of a running cluster. The engines offer SQL only on a member's own socket, so this needs
//! shell access.

use crate::{
    engine_commands::{sql_command, table_rows},
    shell::{Shell, ShellError},
};
use stead_incus::Dialect;

/// A failed query of the running cluster's database.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error(transparent)]
    Shell(#[from] ShellError),
    #[error("cannot read table {table}: {stderr}")]
    Table { table: &'static str, stderr: String },
}

/// The global database, reached through one member.
#[derive(Clone, Copy)]
pub struct Connection<'a> {
    pub shell: &'a dyn Shell,
    pub member: &'a str,
    pub dialect: Dialect,
}

impl Connection<'_> {
    /// Runs `SELECT columns FROM table clauses`. Each row has one value for each column, and NULL is the empty string.
    pub async fn select(
        self,
        columns: &[&str],
        table: &'static str,
        clauses: &str,
    ) -> Result<Vec<Vec<String>>, QueryError> {
        // Hex-encode the values so that they cannot be confused with table borders. The final `end` row proves that the
        // output is complete and was parsed correctly.
        let values: Vec<String> = columns.iter().map(|column| format!("hex({column})")).collect();
        let values = values.join(" || '.' || ");
        let query = format!("SELECT 'x' || {values} AS v FROM {table} {clauses} UNION ALL SELECT 'end'");
        let output = self.shell.run(self.member, &sql_command(self.dialect, &query)).await?;
        let rows = decode(&output.stdout, columns.len()).filter(|_| output.code == 0);
        rows.ok_or_else(|| QueryError::Table { table, stderr: output.stderr.trim().to_owned() })
    }
}

/// Decodes the output of one query made by [`Connection::select`].
fn decode(output: &str, columns: usize) -> Option<Vec<Vec<String>>> {
    let mut cells: Vec<&str> = table_rows(output).filter_map(|row| row.first().copied()).collect();
    cells.pop().filter(|last| *last == "end")?;
    let value = |hex: &str| {
        let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
        Some(String::from_utf8_lossy(&bytes.collect::<Option<Vec<u8>>>()?).into_owned())
    };
    let row = |cell: &str| cell.strip_prefix('x')?.split('.').map(value).collect::<Option<Vec<_>>>();
    cells.into_iter().map(|cell| row(cell).filter(|row| row.len() == columns)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_query_output_is_not_an_empty_table() {
        let output = "| v |\n| x31.617C0A62. |\n| end |\n";
        assert_eq!(decode(output, 3).unwrap(), [["1", "a|\nb", ""]]);
        assert_eq!(decode("| v |\n| end |\n", 3), Some(Vec::new()));
        for bad in ["", "| v |\n| x31.32.33 |\n", "| v |\n| x31.32 |\n| end |\n"] {
            assert_eq!(decode(bad, 3), None, "{bad}");
        }
    }
}
