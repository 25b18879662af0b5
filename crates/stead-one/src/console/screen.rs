//! Emulates a terminal and renders its cells with a bitmap font.
//!
//! Sending the result to VNC clients is left to [`super::rfb`].

use alacritty_terminal::{
    Term,
    event::{Event, EventListener},
    grid::Dimensions,
    term::{Config, TermMode, cell::Flags},
    vte::ansi::{Color, CursorShape, NamedColor, Processor, Rgb},
};
use spleen_font::FONT_8X16;
use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

/// Cell width in pixels.
pub const CELL_WIDTH: u16 = 8;
/// Cell height in pixels.
pub const CELL_HEIGHT: u16 = 16;
/// Drawn in place of characters that the font lacks.
const REPLACEMENT_CHAR: char = '?';
/// Limits the buffered replies to terminal queries, because a process can send any number of queries.
const MAX_REPLY_BYTES: usize = 64 << 10;

const FOREGROUND: u32 = 0x00d0_d0d0;
const BACKGROUND: u32 = 0x0000_0000;
/// The 16 colours of the VGA text console.
const PALETTE: [u32; 16] = [
    0x0000_0000,
    0x00aa_0000,
    0x0000_aa00,
    0x00aa_5500,
    0x0000_00aa,
    0x00aa_00aa,
    0x0000_aaaa,
    0x00aa_aaaa,
    0x0055_5555,
    0x00ff_5555,
    0x0055_ff55,
    0x00ff_ff55,
    0x0055_55ff,
    0x00ff_55ff,
    0x0055_ffff,
    0x00ff_ffff,
];

/// The character and attributes of one terminal cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cell {
    pub character: char,
    /// Text colour as `0x00rrggbb`.
    pub foreground: u32,
    /// Background colour as `0x00rrggbb`.
    pub background: u32,
    pub underline: bool,
}

/// A snapshot of the terminal's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub columns: usize,
    /// The cells in row-major order.
    pub cells: Vec<Cell>,
}

impl Frame {
    pub fn rows(&self) -> usize {
        self.cells.len() / self.columns.max(1)
    }
    /// Returns the width and height in pixels.
    pub fn size(&self) -> (u16, u16) {
        (self.columns as u16 * CELL_WIDTH, self.rows() as u16 * CELL_HEIGHT)
    }
    /// Returns the contents as text, with trailing spaces removed from each line.
    pub fn text(&self) -> String {
        let rows = self.cells.chunks(self.columns.max(1));
        let lines = rows.map(|r| r.iter().map(|l| l.character).collect::<String>().trim_end().to_owned());
        lines.collect::<Vec<_>>().join("\n")
    }
}

struct Size {
    columns: usize,
    rows: usize,
}
impl Dimensions for Size {
    fn total_lines(&self) -> usize {
        self.rows
    }
    fn screen_lines(&self) -> usize {
        self.rows
    }
    fn columns(&self) -> usize {
        self.columns
    }
}

/// Collects the terminal's replies to queries, such as cursor position reports.
#[derive(Clone, Default)]
struct Replies(Arc<Mutex<Vec<u8>>>);

impl EventListener for Replies {
    fn send_event(&self, event: Event) {
        if let Event::PtyWrite(text) = event {
            let mut replies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if replies.len() + text.len() <= MAX_REPLY_BYTES {
                replies.extend(text.into_bytes());
            }
        }
    }
}

/// A terminal emulator.
pub struct Screen {
    term: Term<Replies>,
    parser: Processor,
    replies: Replies,
}

impl Screen {
    /// Creates an empty terminal with as many cells as fit into `width` by `height` pixels.
    pub fn new(width: u16, height: u16) -> Self {
        let replies = Replies::default();
        // Disable scrollback, which VNC clients cannot access.
        let config = Config { scrolling_history: 0, ..Config::default() };
        Self {
            term: Term::new(config, &grid_size(width, height), replies.clone()),
            parser: Processor::new(),
            replies,
        }
    }
    /// Feeds command output to the terminal. Returns any replies, which the caller must write to the command's input.
    pub fn print(&mut self, bytes: &[u8]) -> Vec<u8> {
        self.parser.advance(&mut self.term, bytes);
        std::mem::take(&mut *self.replies.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
    /// Resizes the terminal to fit `width` by `height` pixels.
    pub fn resize(&mut self, width: u16, height: u16) {
        self.term.resize(grid_size(width, height));
    }
    /// Returns the number of columns and rows.
    pub fn cells(&self) -> (u16, u16) {
        (self.term.columns() as u16, self.term.screen_lines() as u16)
    }
    /// Returns true if the cursor keys are in application mode.
    pub fn application_keys(&self) -> bool {
        self.term.mode().contains(TermMode::APP_CURSOR)
    }
    /// Returns the current contents, including the cursor.
    pub fn frame(&self) -> Frame {
        let (columns, rows) = (self.term.columns(), self.term.screen_lines());
        let blank = Cell { character: ' ', foreground: FOREGROUND, background: BACKGROUND, underline: false };
        let mut cells = vec![blank; columns * rows];
        let content = self.term.renderable_content();
        for cell in content.display_iter {
            let (row, column) = (cell.point.line.0, cell.point.column.0);
            let Some(target) = usize::try_from(row).ok().and_then(|r| cells.get_mut(r * columns + column))
            else {
                continue;
            };
            let flags = cell.flags;
            let (mut foreground, mut background) =
                (colour(cell.fg, flags.contains(Flags::BOLD)), colour(cell.bg, false));
            if flags.contains(Flags::DIM) {
                foreground = foreground >> 1 & 0x007f_7f7f;
            }
            if flags.contains(Flags::INVERSE) {
                std::mem::swap(&mut foreground, &mut background);
            }
            let hidden = flags.contains(Flags::HIDDEN) || flags.contains(Flags::WIDE_CHAR_SPACER);
            target.character = if hidden { ' ' } else { cell.c };
            target.foreground = foreground;
            target.background = background;
            target.underline = flags.intersects(Flags::ALL_UNDERLINES);
        }
        let cursor = content.cursor;
        if cursor.shape != CursorShape::Hidden
            && let Ok(row) = usize::try_from(cursor.point.line.0)
            && let Some(target) = cells.get_mut(row * columns + cursor.point.column.0)
        {
            (target.foreground, target.background) = (target.background, FOREGROUND);
            if target.foreground == target.background {
                target.foreground = BACKGROUND;
            }
        }
        Frame { columns, cells }
    }
}

fn grid_size(width: u16, height: u16) -> Size {
    // Clamp to a usable range: at least 2 cells, and no more than any real screen shows.
    let cells = |pixels: u16, cell: u16| usize::from((pixels / cell).clamp(2, 1000));
    Size { columns: cells(width, CELL_WIDTH), rows: cells(height, CELL_HEIGHT) }
}

fn colour(colour: Color, bold: bool) -> u32 {
    match colour {
        Color::Spec(Rgb { r, g, b }) => u32::from(r) << 16 | u32::from(g) << 8 | u32::from(b),
        Color::Indexed(n) => indexed(n, bold),
        Color::Named(NamedColor::Foreground) if bold => PALETTE[15],
        Color::Named(NamedColor::Foreground | NamedColor::BrightForeground) => FOREGROUND,
        Color::Named(NamedColor::DimForeground) => FOREGROUND >> 1 & 0x007f_7f7f,
        Color::Named(NamedColor::Background) => BACKGROUND,
        Color::Named(name) => indexed((name as usize % 256) as u8, bold),
    }
}

/// Looks up a colour in xterm's 256-colour palette: 16 base colours, a 6x6x6 colour cube and a greyscale ramp.
fn indexed(n: u8, bold: bool) -> u32 {
    match n {
        0..=7 if bold => PALETTE[usize::from(n) + 8],
        0..=15 => PALETTE[usize::from(n)],
        16..=231 => {
            let level = |step: u8| if step == 0 { 0 } else { 55 + 40 * u32::from(step) };
            let n = n - 16;
            level(n / 36) << 16 | level(n / 6 % 6) << 8 | level(n % 6)
        }
        232..=255 => 0x0001_0101 * (8 + 10 * u32::from(n - 232)),
    }
}

/// A glyph bitmap with one byte per row and one bit per pixel.
type Glyph = [u8; CELL_HEIGHT as usize];

/// A bitmap font that renders cells to pixels.
pub struct Font {
    glyphs: HashMap<char, Glyph>,
    unknown: Glyph,
}

impl Default for Font {
    fn default() -> Self {
        let glyphs = parse_psf1(FONT_8X16);
        Self { unknown: glyphs.get(&REPLACEMENT_CHAR).copied().unwrap_or_default(), glyphs }
    }
}

/// Parses a PSF version 1 console font.
///
/// The file has a header (`36 04 mode height`), the glyphs, and a Unicode table. For each glyph, the table lists UCS-2
/// characters terminated by FFFF. Entries after FFFE are multi-character sequences, which are skipped because a cell
/// holds one character. The font crate's own parser is not used because it confuses the height and mode fields.
fn parse_psf1(file: &[u8]) -> HashMap<char, Glyph> {
    let mut found = HashMap::new();
    let [0x36, 0x04, mode, height, rest @ ..] = file else { return found };
    let count = if mode & 1 == 0 { 256 } else { 512 };
    let size = usize::from(*height);
    if size != usize::from(CELL_HEIGHT) || rest.len() < count * size {
        return found;
    }
    let (glyphs, table) = rest.split_at(count * size);
    let mut units = table.as_chunks().0.iter().copied().map(u16::from_le_bytes);
    for glyph in glyphs.chunks_exact(size) {
        let glyph = Glyph::try_from(glyph).unwrap_or_default();
        let mut sequences = false;
        for unit in units.by_ref().take_while(|u| *u != 0xffff) {
            sequences |= unit == 0xfffe;
            if let Some(character) = char::from_u32(unit.into()).filter(|_| !sequences) {
                found.insert(character, glyph);
            }
        }
    }
    found
}

impl Font {
    fn glyph(&self, character: char) -> Glyph {
        self.glyphs.get(&character).copied().unwrap_or(self.unknown)
    }

    /// Renders adjacent cells of one row. Returns `0x00rrggbb` pixels in row-major order.
    pub fn draw(&self, cells: &[Cell]) -> Vec<u32> {
        let width = cells.len() * usize::from(CELL_WIDTH);
        let mut pixels = vec![0; width * usize::from(CELL_HEIGHT)];
        for (n, cell) in cells.iter().enumerate() {
            let glyph = self.glyph(cell.character);
            for (y, bits) in glyph.iter().enumerate() {
                let underlined = cell.underline && y == usize::from(CELL_HEIGHT) - 2;
                for x in 0..usize::from(CELL_WIDTH) {
                    let on = underlined || bits & (0x80 >> x) != 0;
                    pixels[y * width + n * usize::from(CELL_WIDTH) + x] =
                        if on { cell.foreground } else { cell.background };
                }
            }
        }
        pixels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_rendered_and_queries_are_answered() {
        let mut screen = Screen::new(800, 600);
        assert_eq!(screen.cells(), (100, 37));
        screen.print(b"hello \x1b[31mred\x1b[0m\r\n\xe2\x94\x80\xe2\x82\xac");
        let picture = screen.frame();
        assert!(picture.text().starts_with("hello red\n─€"), "{}", picture.text());
        assert_eq!(picture.cells[6].foreground, PALETTE[1]);
        // The cursor is at row 2, column 3.
        assert_eq!(screen.print(b"\x1b[6n"), b"\x1b[2;3R");
        assert_eq!(picture.cells[100 + 2].background, FOREGROUND, "the cursor is not visible");
        screen.resize(400, 160);
        assert_eq!(screen.cells(), (50, 10));
        assert_eq!(screen.frame().size(), (400, 160));
    }

    #[test]
    fn letters_are_drawn() {
        let font = Font::default();
        let cell = |character| Cell { character, foreground: 1, background: 0, underline: false };
        let drawn = |c| font.draw(&[cell(c)]).iter().filter(|p| **p == 1).count();
        assert!(drawn('A') > 20);
        assert_eq!(drawn(' '), 0);
        assert!(drawn('─') >= 8, "box-drawing characters are not rendered");
        assert_ne!(font.draw(&[cell('é')]), font.draw(&[cell('?')]));
    }

    #[test]
    fn arbitrary_output_never_panics() {
        let mut screen = Screen::new(100, 100);
        for n in 0..2000_u32 {
            let byte = (n.wrapping_mul(2_654_435_761) >> 13) as u8;
            screen.print(&[0x1b, b'[', byte, byte.rotate_left(3), b'm', byte]);
        }
        screen.frame();
    }
}
