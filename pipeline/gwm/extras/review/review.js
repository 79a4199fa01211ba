// The page of gwm review. A mask is a canvas that is opaque on the object; every change is sent at once.
"use strict"
const $ = id => document.getElementById(id)
const view = document.querySelector("canvas"), mask = document.createElement("canvas")
const paint = mask.getContext("2d", { willReadFrequently: true })
const COLOUR = "rgb(0, 200, 255)", MOST_UNDONE = 30, RETRY_MS = 1000
const COMPUTING = "Computing the mask …"
const HINTS = {
  box: "Drag a box around the object. The first box replaces gwm's mask, and others add to it.",
  click: "Click on the object; with Shift, on what does not belong to it.",
  brush: "Paint the object. To start over, press Nothing here first.",
  eraser: "Wipe away what does not belong to the object.",
}
let pictures = [], withoutSam = null, current, image, tool, drag, pointer, isHidden = false
let prompt = null  // the SAM prompt of the current object: its box, its clicks, and the mask before it was added
let turn = Promise.resolve()  // the queue that runs actions one at a time
const unsent = new Map()  // the unsaved change of each picture: its latest PNG, or null to delete its example
let sending = null, filling = null

const inTurn = action => turn = turn.then(action).catch(error => say(error.message, true))

function say(text, isFault = false) {
  $("message").textContent = text
  $("message").className = isFault ? "fault" : ""
}

// Sets the text of a note, which stands in for a picture that is still loading or has failed.
function write(note, text, isFault = false) {
  return Object.assign(note, { textContent: text, className: isFault ? "note fault" : "note", hidden: !text })
}

// All tabs share the newest token, so one with unsaved changes goes on once a restarted server's address is opened.
localStorage.token = new URLSearchParams(location.search).get("token")

async function ask(path, options) {
  const answer = await fetch(`${path}?token=${localStorage.token}`, options).catch(() => {
    throw new Error("gwm review does not answer: leave this page open, start it again, and open its address in a new tab.")
  })
  if (!answer.ok) throw new Error(await answer.text())
  return answer
}

const bitmap = async (path, options) => createImageBitmap(await (await ask(path, options)).blob())
const pixels = () => paint.getImageData(0, 0, mask.width, mask.height)
const clear = () => paint.clearRect(0, 0, mask.width, mask.height)

function draw() {
  for (const each of pictures) {
    each.button.className = each.saved ? "saved" : ""
    each.button.ariaCurrent = each === current
  }
  const count = pictures.filter(each => each.saved).length
  $("count").textContent = `${count} example${count === 1 ? "" : "s"}`
  $("undo").disabled = !current?.history.length
  $("forget").disabled = !current?.saved
  $("hide").ariaPressed = isHidden
  const context = view.getContext("2d")
  context.clearRect(0, 0, view.width, view.height)
  if (!image) return
  context.drawImage(image, 0, 0)
  context.globalAlpha = isHidden ? 0 : 0.45
  context.drawImage(mask, 0, 0)
  context.globalAlpha = 1
  context.strokeStyle = "yellow"
  context.beginPath()
  if (drag && tool === "box") context.rect(...drag, pointer[0] - drag[0], pointer[1] - drag[1])
  if (pointer && (tool === "brush" || tool === "eraser")) context.arc(...pointer, $("size").value / 2, 0, 7)
  context.stroke()
}

async function show(picture) {
  if (!picture) return
  [current, image, prompt] = [picture, null, null]
  history.replaceState(null, "", `#${picture.id}`)
  $("title").textContent = picture.title
  write($("note"), COMPUTING)
  draw()
  const own = unsent.get(picture), path = `pictures/${picture.id}`
  const parts = [bitmap(`${path}/image`), own ? createImageBitmap(own) : bitmap(`${path}/mask`)]
  const [photograph, found] = await Promise.all(parts).catch(error => {
    write($("note"), `This picture cannot be shown: ${error.message}`, true)
    return []
  })
  if (!photograph) return say("Choose another image, or this one to try again.")
  write($("note"), "")
  image = photograph
  view.width = mask.width = image.width
  view.height = mask.height = image.height
  view.style.width = `calc(max(20rem, 100vh - 15rem) * ${image.width / image.height})`
  paint.drawImage(found, 0, 0)
  if (!unsent.size) say(HINTS[tool])
  draw()
}

function remember() {
  current.history = [...current.history, { pixels: pixels(), saved: current.saved, prompt }].slice(-MOST_UNDONE)
}

async function save(isExample = true) {
  const picture = current
  picture.saved = isExample
  unsent.set(picture, isExample ? await new Promise(done => mask.toBlob(done)) : null)
  draw()
  sending ??= send().finally(() => sending = null)
}

async function send() {
  while (unsent.size) {
    const [[picture, body]] = unsent
    try {
      await ask(`pictures/${picture.id}/mask`, { method: body ? "PUT" : "DELETE", body })
      if (unsent.get(picture) === body) unsent.delete(picture)
      say(`${body ? "Saved" : "Example removed"}: ${picture.title}`)
    } catch (error) {
      say(`Not saved yet. ${error.message}`, true)
      await new Promise(done => setTimeout(done, RETRY_MS))
    }
  }
}

async function askSam(next) {
  say("SAM 2 draws; the first time on a picture takes some seconds …")
  const body = JSON.stringify({ box: next.box, clicks: next.clicks })
  const found = await bitmap(`pictures/${current.id}/prompt`, { method: "POST", body })
  remember()
  prompt = next
  clear()
  if (next.before) paint.putImageData(next.before, 0, 0)
  paint.drawImage(found, 0, 0)
  await save()
}

function stroke(from, to) {
  Object.assign(paint, { strokeStyle: COLOUR, lineWidth: $("size").value, lineCap: "round" })
  paint.globalCompositeOperation = tool === "eraser" ? "destination-out" : "source-over"
  paint.beginPath()
  paint.moveTo(...from)
  paint.lineTo(to[0] + 0.01, to[1])
  paint.stroke()
  paint.globalCompositeOperation = "source-over"
}

function at(event) {
  const { left, top, width, height } = view.getBoundingClientRect(), within = value => Math.min(1, Math.max(0, value))
  return [within((event.clientX - left) / width) * view.width, within((event.clientY - top) / height) * view.height]
}

const isPainting = () => tool === "brush" || tool === "eraser"
view.oncontextmenu = event => event.preventDefault()
view.onpointerdown = event => {
  if (!image) return
  view.setPointerCapture(event.pointerId)
  const start = drag = pointer = at(event)
  if (isPainting()) inTurn(() => { remember(); prompt = null; stroke(start, start); draw() })
}
view.onpointermove = event => {
  const from = pointer, to = pointer = at(event)
  if (drag && isPainting()) inTurn(() => { stroke(from, to); draw() })
  else draw()
}
view.onpointerup = event => {
  if (!drag) return
  const [[x0, y0], [x1, y1]] = [drag, at(event)].map(([x, y]) => [x / view.width, y / view.height])
  const box = [Math.min(x0, x1), Math.min(y0, y1), Math.max(x0, x1), Math.max(y0, y1)]
  const isBox = tool === "box" && box[2] - box[0] > 0.005 && box[3] - box[1] > 0.005
  const click = [x1, y1, !event.shiftKey && event.button === 0]
  drag = null
  inTurn(isPainting() ? save : () => {
    const fresh = { box: isBox ? box : null, clicks: [], before: current.saved ? pixels() : null }
    const next = isBox ? fresh : prompt ?? fresh
    return askSam(isBox ? next : { ...next, clicks: [...next.clicks, click] })
  })
}

function choose(name) {
  if (withoutSam && (name === "box" || name === "click")) return say(withoutSam, true)
  tool = name
  for (const each in HINTS) $(each).ariaPressed = each === tool
  say(HINTS[tool])
}

// Loads the comparison pictures one at a time: a browser has few connections to a server, and saving must not wait.
async function fill(places) {
  for (const { note, path, when } of places) {
    if (!note.isConnected) return  // gwm has learned again
    const shown = Object.assign(new Image(), { alt: when })
    try {
      shown.src = URL.createObjectURL(await (await ask(path)).blob())
      await shown.decode()
      note.replaceWith(shown)
    } catch (error) {
      write(note, `This picture cannot be shown: ${error.message}`, true)
    }
  }
}

async function learn() {
  say("Learning …")
  await sending
  const { expectation, compared, command } = await (await ask("learn", { method: "POST" })).json()
  $("expectation").textContent = expectation
  $("command").textContent = command
  for (const old of $("compared").querySelectorAll("img")) URL.revokeObjectURL(old.src)
  const places = []
  $("compared").replaceChildren(...compared.map(({ id, title }) => {
    const figure = document.createElement("figure"), caption = document.createElement("figcaption")
    caption.textContent = title
    for (const when of ["before", "after"]) {
      const note = figure.appendChild(write(document.createElement("p"), COMPUTING))
      places.push({ note, path: `pictures/${id}/${when}`, when })
    }
    figure.append(caption)
    return figure
  }))
  filling = fill(places)
  $("result").hidden = false
  $("result").scrollIntoView()
  await show(current)
  say("Learned. Masks that are no examples yet now come from the new model.")
}

const step = by => show(pictures[pictures.indexOf(current) + by])
const ACTIONS = {
  ...Object.fromEntries(Object.keys(HINTS).map(name => [name, () => choose(name)])),
  async accept() {
    if (image && !current.saved) { remember(); await save() }
    await step(1)
  },
  async clear() { if (image) { remember(); prompt = null; clear(); await save() } },
  async undo() {
    const before = image && current.history.pop()
    if (!before) return
    paint.putImageData(before.pixels, 0, 0)
    prompt = before.prompt
    await save(before.saved)
  },
  async forget() { if (image && current.saved) { remember(); await save(false) } },
  hide() { isHidden = !isHidden; draw() },
  previous: () => step(-1), next: () => step(1), learn,
}
const KEYS = {
  x: "box", c: "click", b: "brush", e: "eraser", enter: "accept", n: "clear", z: "undo", delete: "forget", h: "hide",
  arrowleft: "previous", arrowright: "next", l: "learn",
}
for (const name in ACTIONS) $(name).onclick = event => { if (event.detail) $(name).blur(); inTurn(ACTIONS[name]) }
onkeydown = event => {
  const key = event.key.toLowerCase(), name = KEYS[key]
  if (key === "[" || key === "]") { $("size").stepUp(key === "]" ? 4 : -4); draw() }
  const isForControl = (key === "enter" && event.target.matches("button")) || (key.startsWith("arrow") && event.target.matches("input"))
  if (!name || isForControl || event.altKey || ((event.ctrlKey || event.metaKey) && name !== "undo")) return
  event.preventDefault()
  inTurn(ACTIONS[name])
}
onbeforeunload = event => { if (unsent.size) event.preventDefault() }

inTurn(async () => {
  const state = await (await ask("pictures").finally(() => write($("note"), ""))).json()
  withoutSam = state.without_sam
  pictures = state.pictures.map(picture => {
    const item = document.createElement("li"), button = item.appendChild(document.createElement("button"))
    const own = { ...picture, button, history: [] }
    button.textContent = button.title = picture.title
    button.onclick = event => { if (event.detail) button.blur(); inTurn(() => show(own)) }
    $("pictures").append(item)
    return own
  })
  choose(withoutSam ? "brush" : "box")
  await show(pictures.find(each => `#${each.id}` === location.hash) ?? pictures.find(each => !each.saved) ?? pictures[0])
})
