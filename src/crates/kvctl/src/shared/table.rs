//! Text tables with aligned columns, separated by two spaces, and without trailing spaces.

pub struct Table {
    /// The titles, and then the rows.
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(titles: &[&str]) -> Self {
        Self { rows: vec![titles.iter().map(|title| (*title).to_owned()).collect()] }
    }

    /// Adds a row, with one cell for each title.
    pub fn row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.rows[0].len(), "a row must have one cell for each title: {cells:?}");
        self.rows.push(cells);
    }

    pub fn render(&self) -> String {
        let width =
            |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        // The last column needs no padding, and may hold keys that exceed the largest width of a format.
        let widths: Vec<usize> = (0..self.rows[0].len() - 1).map(width).chain([0]).collect();
        let mut text = String::new();
        for row in &self.rows {
            let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
            text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
            text.push('\n');
        }
        text
    }
}

/// Ids separated by commas, or "-".
pub fn list_of(ids: &[u32]) -> String {
    if ids.is_empty() {
        return "-".to_owned();
    }
    ids.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_lines_end_at_their_text() {
        let mut table = Table::new(&["NODE", "ADDRESS"]);
        table.row(vec!["1".into(), "a:1".into()]);
        table.row(vec!["10000".into(), "bb:22".into()]);
        table.row(vec!["2".into(), String::new()]);
        assert_eq!(table.render(), "NODE   ADDRESS\n1      a:1\n10000  bb:22\n2\n");
    }
}
