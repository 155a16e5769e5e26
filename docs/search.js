// Makes the website's search find sections. Sphinx's own search links to the top of each page that has all the words,
// in alphabetical order. This one ranks the SECTIONS that conf.py has collected, with Okapi BM25.
"use strict";

(() => {
  const SATURATION = 1.2; // BM25's k1
  const LENGTH_PENALTY = 0.5; // BM25's b
  const HEADING_WEIGHT = 5;
  const MAX_RESULTS = 30;
  // These pages use the same words as the manual, but rarely answer a user's question.
  const BACKGROUND_PAGES = /^(docs\/internals\/|docs\/upgrading|ARCHITECTURE|CHANGELOG|CONTRIBUTING|EXTENDING)/;
  const BACKGROUND_WEIGHT = 0.5;

  const stemmer = new Stemmer();
  const stems = new Map();

  function stem(word) {
    if (!stems.has(word)) stems.set(word, stemmer.stemWord(word));
    return stems.get(word);
  }

  // An option such as --max-memory counts both as a whole and as its words.
  function termsOf(text) {
    const options = text.match(/--\w[\w-]*/g) ?? [];
    return [...options, ...splitQuery(text.toLowerCase()).map(stem)];
  }

  function countTerms(section) {
    const counts = new Map();
    const body = termsOf(`${section.pageTitle} ${section.text}`);
    for (const term of body) counts.set(term, (counts.get(term) ?? 0) + 1);
    for (const term of termsOf(section.heading)) counts.set(term, (counts.get(term) ?? 0) + HEADING_WEIGHT);
    return { ...section, counts, length: body.length, score: 0 };
  }

  function rank(terms) {
    const sections = SECTIONS.map(countTerms);
    const meanLength = sections.reduce((sum, section) => sum + section.length, 0) / sections.length;
    for (const term of terms) {
      const matches = sections.filter((section) => section.counts.has(term));
      const rarity = Math.log(1 + (sections.length - matches.length + 0.5) / (matches.length + 0.5));
      for (const section of matches) {
        const count = section.counts.get(term);
        const damping = SATURATION * (1 - LENGTH_PENALTY + (LENGTH_PENALTY * section.length) / meanLength);
        const weight = BACKGROUND_PAGES.test(section.page) ? BACKGROUND_WEIGHT : 1;
        section.score += (weight * rarity * count) / (count + damping);
      }
    }
    return sections.filter((section) => section.score > 0).sort((one, other) => other.score - one.score);
  }

  function asResult({ page, pageTitle, heading, anchor, score }) {
    const title = heading === pageTitle ? heading : `${pageTitle} > ${heading}`;
    return [page, title, `#${anchor}`, null, score, `${page}.md`, "text"];
  }

  // Sphinx has no hook for this. If it renames the method, the site falls back on its search of whole pages.
  const searchPages = Search._performSearch;
  Search._performSearch = (query, ...parsed) => {
    const pages = searchPages(query, ...parsed); // also matches parts of words
    const words = query.split(/\s+/);
    const keywords = words.filter((word) => !stopwords.has(word.toLowerCase()));
    const isName = words.length <= 2; // such as "palm why"
    const sections = rank(new Set(termsOf((isName ? words : keywords).join(" "))));
    if (sections.length === 0) return pages;
    const isExact = ({ heading }) => heading.replace(" (class)", "").toLowerCase() === query.trim().toLowerCase();
    const isEntry = (section) => isExact(section) && !BACKGROUND_PAGES.test(section.page);
    sections.sort((one, other) => isEntry(other) - isEntry(one));
    return sections.slice(0, MAX_RESULTS).map(asResult).reverse(); // Sphinx shows the last result first
  };
})();
