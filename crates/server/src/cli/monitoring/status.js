// The status page: lays out `status.json` once a second. Texts of the cluster never become markup.
const INTERVAL_MS = 1000;
const TIMEOUT_MS = 4000;
const main = document.querySelector("main");

function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

// Replaces only what has changed, so that a reader can select and copy a command.
function setChildren(parent, nodes) {
  nodes.forEach((node, at) => {
    const old = parent.children[at];
    if (!old) parent.append(node);
    else if (old.id && old.id === node.id) setChildren(old, [...node.children]);
    else if (!old.isEqualNode(node)) old.replaceWith(node);
  });
  while (parent.children.length > nodes.length) parent.lastElementChild.remove();
}

function setHeader(level, headline, ...summary) {
  const header = document.querySelector("header");
  header.className = level;
  setChildren(header, [element("h1", {}, headline), element("p", {}, ...summary)]);
  document.title = `${headline} - Outrigger`;
}

function withCommands(text) {
  return text.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part));
}

function section(title, ...children) {
  return element("section", { id: title.toLowerCase() }, element("h2", {}, title), ...children);
}

function table({ title, columns, rows }) {
  const cell = (text, at) => element("td", { "data-column": columns[at] }, text);
  const head = element("tr", {}, ...columns.map((name) => element("th", {}, name)));
  const body = rows.map(({ level, cells }) => element("tr", { class: level }, ...cells.map(cell)));
  const parts = [element("thead", {}, head), element("tbody", {}, ...body)];
  return section(title, element("table", {}, ...parts));
}

function show(status) {
  if ("coordinator" in status) {
    const link = element("a", { href: `//${status.coordinator}/` }, status.coordinator);
    setHeader("warning", "This is the standby", "The coordinator's page is at ", link);
    setChildren(main, []);
    return;
  }
  setHeader(status.level, status.headline, status.summary);
  const problems = status.problems.flatMap(([heading, lines]) => [
    element("h3", {}, heading),
    ...lines.map((line) => element("p", {}, ...withCommands(line))),
  ]);
  const sections = status.tables.map(table);
  if (problems.length > 0) sections.unshift(section("Problems", ...problems));
  setChildren(main, sections);
}

async function update() {
  const updated = document.getElementById("updated");
  try {
    const response = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error((await response.text()).trim());
    show(await response.json());
    main.className = "";
    updated.textContent = `updated at ${new Date().toISOString().slice(11, 19)} UTC`;
  } catch (error) {
    main.className = "outdated";
    const age = updated.textContent && ` This page was ${updated.textContent}.`;
    const advice = withCommands(" Open the standby's page, or run `outrigger state`.");
    setHeader("critical", "The coordinator does not answer", `${error.message}.${age}`, ...advice);
  }
  setTimeout(update, INTERVAL_MS);
}

update();
