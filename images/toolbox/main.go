// A server that answers with the name of its host, and a client that counts the answers: together they show where a
// Service's connections go.
//
//	host-name serve [-http PORT] [-stream PORT]   answers until it is told to stop
//	host-name count [-n N] ADDRESS:PORT           connects N times, prints each host with its number of answers
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// How long an answer may take, and what is in progress when the server is told to stop.
const patience = 10 * time.Second

// How many connections the client has at the same time.
const parallel = 50

func main() {
	commands := map[string]func([]string) error{"serve": serve, "count": count}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: host-name serve|count [OPTIONS]")
		os.Exit(2)
	}
	if err := commands[os.Args[1]](os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func serve(arguments []string) error {
	flags := flag.NewFlagSet("serve", flag.ExitOnError)
	web := flags.Int("http", 8080, "port of HTTP: /, /echo?text=, /client, /wait?seconds=, /exit?code=")
	stream := flags.Int("stream", 8081, "port of TCP and UDP: each connection and datagram is answered")
	_ = flags.Parse(arguments)
	name, err := os.Hostname()
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", fmt.Sprintf(":%d", *stream))
	if err != nil {
		return err
	}
	packets, err := net.ListenPacket("udp", fmt.Sprintf(":%d", *stream))
	if err != nil {
		return err
	}
	go answerStreams(listener, name)
	go answerPackets(packets, name)

	server := &http.Server{Addr: fmt.Sprintf(":%d", *web), Handler: pages(name), ReadHeaderTimeout: patience}
	stop, cancel := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer cancel()
	ended := make(chan error, 1)
	go func() { ended <- server.ListenAndServe() }()
	select {
	case err := <-ended:
		return err
	case <-stop.Done():
		limit, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		return server.Shutdown(limit)
	}
}

func pages(name string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		host, _, _ := net.SplitHostPort(r.RemoteAddr)
		w.Header().Set("X-Client-Address", host)
		fmt.Fprintln(w, name)
	})
	mux.HandleFunc("/client", func(w http.ResponseWriter, r *http.Request) {
		host, _, _ := net.SplitHostPort(r.RemoteAddr)
		fmt.Fprintln(w, host)
	})
	mux.HandleFunc("/echo", func(w http.ResponseWriter, r *http.Request) { fmt.Fprintln(w, r.FormValue("text")) })
	mux.HandleFunc("/wait", func(w http.ResponseWriter, r *http.Request) {
		seconds, _ := strconv.Atoi(r.FormValue("seconds"))
		time.Sleep(time.Duration(seconds) * time.Second)
		fmt.Fprintln(w, name)
	})
	mux.HandleFunc("/exit", func(_ http.ResponseWriter, r *http.Request) {
		code, _ := strconv.Atoi(r.FormValue("code"))
		os.Exit(code)
	})
	return mux
}

func answerStreams(listener net.Listener, name string) {
	for {
		connection, err := listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err == nil {
			fmt.Fprintln(connection, name)
			connection.Close()
		}
	}
}

func answerPackets(packets net.PacketConn, name string) {
	request := make([]byte, 64)
	for {
		length, from, err := packets.ReadFrom(request)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			continue
		}
		answer := name
		if strings.HasPrefix(string(request[:length]), "client?") {
			host, _, _ := net.SplitHostPort(from.String())
			answer += " " + host
		}
		_, _ = packets.WriteTo([]byte(answer+"\n"), from)
	}
}

func count(arguments []string) error {
	flags := flag.NewFlagSet("count", flag.ExitOnError)
	number := flags.Int("n", 100, "number of connections")
	udp := flags.Bool("udp", false, "datagrams instead of connections")
	_ = flags.Parse(arguments)
	network := "tcp"
	if *udp {
		network = "udp"
	}
	hosts, failures := map[string]int{}, map[string]int{}
	var lock sync.Mutex
	var all sync.WaitGroup
	slots := make(chan struct{}, parallel)
	for range *number {
		slots <- struct{}{}
		all.Add(1)
		go func() {
			defer func() { <-slots; all.Done() }()
			host, err := ask(network, flags.Arg(0))
			lock.Lock()
			defer lock.Unlock()
			if err != nil {
				failures[err.Error()]++
			} else {
				hosts[host]++
			}
		}()
	}
	all.Wait()
	report(os.Stdout, hosts)
	report(os.Stderr, failures)
	if len(failures) > 0 {
		return fmt.Errorf("some of %d connections failed", *number)
	}
	return nil
}

func report(to io.Writer, counts map[string]int) {
	var lines []string
	for what, number := range counts {
		lines = append(lines, fmt.Sprintf("%s %d\n", what, number))
	}
	slices.Sort(lines)
	fmt.Fprint(to, strings.Join(lines, ""))
}

// ask gives the name of the host that answers.
func ask(network, address string) (string, error) {
	connection, err := net.DialTimeout(network, address, patience)
	if err != nil {
		return "", err
	}
	defer connection.Close()
	_ = connection.SetDeadline(time.Now().Add(patience))
	if network == "udp" {
		if _, err := connection.Write([]byte("?")); err != nil {
			return "", err
		}
	}
	answer := make([]byte, 256)
	n, err := connection.Read(answer)
	return strings.TrimSpace(string(answer[:n])), err
}
