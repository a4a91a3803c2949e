// Payment as a participant, in Go 1.27 or newer, with the standard library alone.
//
//	go run payment.go 8082 payment.log
//
// The state is in memory, under one lock. Each change is a line of the log, which is on the disk before anything is answered,
// and is read again at the start. The log grows for ever here.
package main

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"maps"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Payment is the payload: {"name": "alice", "amount": 950}, in cents.
type Payment struct {
	Name   string `json:"name"`
	Amount int64  `json:"amount"`
}

type account struct{ free, taken int64 }

type branch struct {
	state   string
	payment *Payment
}

// A line of the log: a branch in its new state, or what POST join has brought.
type entry struct {
	Txid    string            `json:"txid,omitempty"`
	State   string            `json:"state,omitempty"`
	Payment *Payment          `json:"payment,omitempty"`
	Joined  map[string]string `json:"joined,omitempty"`
}

var (
	lock     sync.Mutex
	file     *os.File
	accounts = map[string]*account{"alice": {free: 100_000_000}}
	branches = map[string]branch{}
	joined   = map[string]string{}
	secret   = []byte(os.Getenv("RAFTCOORD_PARTICIPANT_SECRET"))
)

// -- what is reserved, confirmed and cancelled

func refusal(p *Payment) string {
	if a := accounts[p.Name]; a == nil || p.Amount <= 0 || a.free < p.Amount {
		return fmt.Sprintf("%s has not got %d", p.Name, p.Amount)
	}
	return ""
}

func work(state string, p *Payment) {
	switch a := accounts[p.Name]; state {
	case "prepared":
		a.free -= p.Amount
	case "committed":
		a.taken += p.Amount
	case "aborted":
		a.free += p.Amount
	}
}

// -- the log

func apply(e entry) {
	for name, value := range e.Joined {
		joined[name] = value
	}
	if e.Txid == "" {
		return
	}
	if e.Payment == nil {
		e.Payment = branches[e.Txid].payment
	}
	if e.Payment != nil {
		work(e.State, e.Payment)
	}
	branches[e.Txid] = branch{e.State, e.Payment}
}

func write(e entry) { // durable first, believed second
	line, err := json.Marshal(e)
	must(err)
	_, err = file.Write(append(line, '\n'))
	must(err)
	must(file.Sync())
	apply(e)
}

func open(path string) {
	var err error
	file, err = os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o600)
	must(err)
	text, err := io.ReadAll(file)
	must(err)
	whole := bytes.LastIndexByte(text, '\n') + 1 // a crash may have cut the last line, which was not answered
	must(file.Truncate(int64(whole)))
	for _, line := range bytes.Split(text[:whole], []byte("\n")) {
		if len(line) > 0 {
			var e entry
			must(json.Unmarshal(line, &e))
			apply(e)
		}
	}
	directory, err := os.Open(filepath.Dir(path))
	must(err)
	must(directory.Sync())
}

// After a write that failed nobody knows what is on the disk: end, and read it again.
func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// -- what a participant owes

type object = map[string]any

type request struct {
	Txid    string          `json:"txid"`
	Payload json.RawMessage `json:"payload"`
}

func prepare(r request) object {
	no := func(reason string) object { return object{"txid": r.Txid, "vote": "no", "reason": reason} }
	var p *Payment
	decoder := json.NewDecoder(bytes.NewReader(r.Payload))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&p); err != nil || p == nil {
		return no(`write {"name": "alice", "amount": 950}`)
	}
	known, found := branches[r.Txid]
	if found && (known.state != "prepared" || *known.payment != *p) {
		return no(fmt.Sprintf("%s is %s here: use a new txid", r.Txid, known.state))
	}
	if !found {
		if reason := refusal(p); reason != "" {
			return no(reason)
		}
		write(entry{Txid: r.Txid, State: "prepared", Payment: p})
	}
	return object{"txid": r.Txid, "vote": "yes"}
}

func end(txid, outcome string) object {
	known, found := branches[txid]
	switch {
	case known.state == "prepared", !found && outcome == "aborted":
		write(entry{Txid: txid, State: outcome})
		return object{"txid": txid, "state": outcome}
	case !found:
		return object{"txid": txid, "state": "unknown"}
	}
	return object{"txid": txid, "state": known.state}
}

func join(given map[string]string) any {
	news := map[string]string{}
	for name, value := range given {
		if _, found := joined[name]; !found {
			news[name] = value
		}
	}
	if len(news) > 0 {
		write(entry{Joined: news})
	}
	return maps.Clone(joined) // it is written after the lock is released
}

func prepared() object {
	txids := []string{}
	for txid, b := range branches {
		if b.state == "prepared" {
			txids = append(txids, txid)
		}
	}
	return object{"identity": joined["identity"], "prepared": txids}
}

// has checks an item of Raftcoord-Expect. One is missing if the log was emptied, replaced or restored.
func has(item string) bool {
	switch kind, value, _ := strings.Cut(item, ":"); kind {
	case "identity":
		return joined["identity"] == value
	case "committed":
		return branches[value].state == "committed"
	default:
		return branches[value].state != ""
	}
}

func report() any {
	taken := object{}
	for name, a := range accounts {
		taken[name] = a.taken
	}
	return object{"taken": taken}
}

// -- HTTP

func isSigned(r *http.Request, body []byte) bool {
	if len(secret) == 0 {
		return true
	}
	at := r.Header.Get("Raftcoord-Time")
	seconds, _ := strconv.ParseFloat(at, 64)
	known, _ := hex.DecodeString(r.Header.Get("Raftcoord-Signature"))
	right := hmac.New(sha256.New, secret)
	fmt.Fprintf(right, "%s\n%s\n%s\n%s", r.Method, r.URL.Path, at, body)
	return hmac.Equal(known, right.Sum(nil)) && math.Abs(float64(time.Now().Unix())-seconds) < 300
}

func answer(r *http.Request, body []byte) (int, any) {
	lock.Lock()
	defer lock.Unlock()
	route := r.Method + " " + r.URL.Path
	if route == "GET /report" {
		return http.StatusOK, report()
	}
	if !isSigned(r, body) {
		return http.StatusUnauthorized, object{"error": "the signature is wrong, or too old"}
	}
	expected := strings.Fields(r.Header.Get("Raftcoord-Expect"))
	var missing []string
	for _, item := range expected {
		if !has(item) {
			missing = append(missing, item)
		}
	}
	if len(missing) > 0 {
		return http.StatusPreconditionFailed, object{"missing": missing}
	}
	checked := func(response object) object {
		response["checked"] = len(expected) > 0
		return response
	}
	if route == "GET /tcc/prepared" {
		return http.StatusOK, checked(prepared())
	}
	var asked request
	var given map[string]string
	if json.Unmarshal(body, &asked) != nil {
		return http.StatusBadRequest, object{"error": "that is no JSON object"}
	}
	switch route {
	case "POST /tcc/prepare":
		return http.StatusOK, checked(prepare(asked))
	case "POST /tcc/commit":
		return http.StatusOK, checked(end(asked.Txid, "committed"))
	case "POST /tcc/abort":
		return http.StatusOK, checked(end(asked.Txid, "aborted"))
	case "POST /tcc/join":
		if json.Unmarshal(body, &given) == nil {
			return http.StatusOK, join(given)
		}
	}
	return http.StatusNotFound, object{"error": "there is no such path"}
}

func main() {
	open(os.Args[2])
	must(http.ListenAndServe("127.0.0.1:"+os.Args[1], http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return // raftcoord has hung up, and asks again
		}
		status, value := answer(r, body)
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		_ = json.NewEncoder(w).Encode(value)
	})))
}
