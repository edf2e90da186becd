package inbox

import (
	"bufio"
	"encoding/binary"
	"io"
	"net"
)

// The driver's limits for the headers of a message.
const (
	deepestHeader = 32
	mostFields    = 8192
)

const (
	contentHeader   = 2 // A type of frame.
	frameStart      = 7 // The type, the channel and the size of the payload.
	flagsStart      = frameStart + 12
	frameEnd        = 0xCE
	largestExamined = 1 << 20 // The driver refuses a larger frame by itself.
)

// headerFilter removes the properties of a message whose headers the driver cannot read, so that the message is stored
// as invalid. The driver would fail the connection at each delivery, until the broker drops all prefetched messages.
type headerFilter struct {
	net.Conn
	source  *bufio.Reader
	pending []byte // The rest of a content header.
	passing int    // The remaining bytes of another frame.
}

func newHeaderFilter(conn net.Conn) *headerFilter {
	return &headerFilter{Conn: conn, source: bufio.NewReader(conn)}
}

func (f *headerFilter) Read(buffer []byte) (size int, err error) {
	if len(f.pending) == 0 && f.passing == 0 {
		if err := f.nextFrame(); err != nil {
			return 0, err
		}
	}
	if f.passing > 0 {
		size, err = f.source.Read(buffer[:min(len(buffer), f.passing)])
		f.passing -= size
		return size, err
	}
	size = copy(buffer, f.pending)
	f.pending = f.pending[size:]
	return size, nil
}

func (f *headerFilter) nextFrame() error {
	start, err := f.source.Peek(frameStart)
	if err != nil {
		return err
	}
	size := frameStart + int(min(binary.BigEndian.Uint32(start[3:]), 1<<30)) + 1
	if start[0] != contentHeader || size <= flagsStart+2 || size > largestExamined {
		f.passing = size
		return nil
	}
	frame := make([]byte, size)
	if _, err := io.ReadFull(f.source, frame); err != nil {
		return err
	}
	if !hasReadableHeaders(frame[flagsStart:]) {
		frame = append(frame[:flagsStart], 0, 0, frameEnd)
		binary.BigEndian.PutUint32(frame[3:], flagsStart+2-frameStart)
	}
	f.pending = frame
	return nil
}

// hasReadableHeaders takes the flags and the properties. The headers follow the content type and the encoding.
func hasReadableHeaders(properties []byte) bool {
	flags, rest := properties[0], fields{data: properties[2:]}
	for _, flag := range []byte{0x80, 0x40} {
		if flags&flag != 0 {
			rest.takeSized(1)
		}
	}
	return flags&0x20 == 0 || rest.skipValue('F', 0)
}

// fields is the encoding of a table or an array, of which nothing is decoded.
type fields struct {
	data        []byte
	isTruncated bool
}

// The sizes of the values that have no length.
var valueSizes = map[byte]uint64{
	'V': 0, 't': 1, 'b': 1, 'B': 1, 's': 2, 'u': 2, 'I': 4, 'i': 4, 'f': 4, 'D': 5, 'l': 8, 'd': 8, 'T': 8,
}

func (f *fields) take(size uint64) (taken []byte) {
	if size > uint64(len(f.data)) {
		f.data, f.isTruncated = nil, true
		return nil
	}
	taken, f.data = f.data[:size], f.data[size:]
	return taken
}

func (f *fields) takeNumber(width uint64) (number uint64) {
	for _, digit := range f.take(width) {
		number = number<<8 | uint64(digit)
	}
	return number
}

// takeSized takes a length of this many bytes, and then its content.
func (f *fields) takeSized(width uint64) []byte { return f.take(f.takeNumber(width)) }

// skipValue reports whether the driver can read the next value, which has this type.
func (f *fields) skipValue(kind byte, depth int) bool {
	switch kind {
	case 'S', 'x':
		f.takeSized(4)
	case 'A', 'F':
		if depth > deepestHeader {
			return false
		}
		for inner, count := (fields{data: f.takeSized(4)}), 1; len(inner.data) > 0; count++ {
			if kind == 'F' {
				inner.takeSized(1)
			}
			if count > mostFields || !inner.skipValue(byte(inner.takeNumber(1)), depth+1) {
				return false
			}
		}
	default:
		size, isKnown := valueSizes[kind]
		if f.take(size); !isKnown {
			return false
		}
	}
	return !f.isTruncated
}
