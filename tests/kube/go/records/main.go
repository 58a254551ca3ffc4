// Command records is the workload of the tests with pods: it proves that no acknowledged write is lost.
//
//	records check DATA LEDGER   verifies every record that the ledger lists
//	records write DATA LEDGER   does the same, then appends records until it is stopped
//
// DATA is a file or a block device. The ledger lies outside the volume, and gets a line "NUMBER CHECKSUM NODE" after each
// record is synced. Records are random, so two writers at once list one number with two checksums, and the next check
// fails. A failure is appended to LEDGER.errors.
package main

import (
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"os"
	"strings"
	"syscall"
	"time"
)

const (
	recordBytes = 4096
	pause       = 50 * time.Millisecond
)

func main() {
	if len(os.Args) != 4 || (os.Args[1] != "check" && os.Args[1] != "write") {
		fmt.Fprintln(os.Stderr, "usage: records {check|write} DATA LEDGER")
		os.Exit(2)
	}
	data, ledger, node := os.Args[2], os.Args[3], os.Getenv("NODE")
	count, err := check(data, ledger)
	if err == nil && os.Args[1] == "write" {
		err = write(data, ledger, node, count)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		if err := appendLine(ledger+".errors", node, err); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
		os.Exit(1)
	}
	fmt.Println(count)
}

// check reads past the page cache, and returns the number of records.
func check(data, ledger string) (count int64, err error) {
	text, err := os.ReadFile(ledger)
	if err != nil || len(text) == 0 {
		return 0, err
	}
	file, err := os.OpenFile(data, os.O_RDONLY|syscall.O_DIRECT, 0)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	// A mapping has the alignment that O_DIRECT needs.
	record, err := syscall.Mmap(-1, 0, recordBytes, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	if err != nil {
		return 0, err
	}
	// The last piece is empty, or a line that is being written.
	lines := strings.Split(string(text), "\n")
	for _, line := range lines[:len(lines)-1] {
		var number int64
		var checksum uint32
		if _, err := fmt.Sscan(line, &number, &checksum); err != nil {
			return 0, fmt.Errorf("line %q of the ledger: %w", line, err)
		}
		if _, err := file.ReadAt(record, number*recordBytes); err != nil {
			return 0, fmt.Errorf("record %q is lost: %w", line, err)
		}
		if crc32.ChecksumIEEE(record) != checksum {
			return 0, fmt.Errorf("record %q is lost: the volume holds other data", line)
		}
		count++
	}
	return count, nil
}

func write(data, ledger, node string, number int64) error {
	file, err := os.OpenFile(data, os.O_WRONLY|os.O_CREATE|os.O_SYNC, 0o644)
	if err != nil {
		return err
	}
	defer file.Close()
	for record := make([]byte, recordBytes); ; number++ {
		rand.Read(record)
		if _, err := file.WriteAt(record, number*recordBytes); err != nil {
			return err
		}
		if err := appendLine(ledger, number, crc32.ChecksumIEEE(record), node); err != nil {
			return err
		}
		time.Sleep(pause)
	}
}

func appendLine(path string, words ...any) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o666)
	if err != nil {
		return err
	}
	defer file.Close()
	_, err = fmt.Fprintln(file, words...)
	return err
}
