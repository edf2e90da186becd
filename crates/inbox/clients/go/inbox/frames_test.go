package inbox

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"io"
	"slices"
	"testing"
	"testing/iotest"
)

func sized(content []byte) []byte {
	return append(binary.BigEndian.AppendUint32(nil, uint32(len(content))), content...)
}

func frameOf(kind byte, payload []byte) []byte {
	return slices.Concat([]byte{kind, 0, 1}, sized(payload), []byte{frameEnd})
}

func TestOnlyUnreadableHeadersAreRemoved(t *testing.T) {
	nested := func(levels int) []byte {
		value := []byte("V")
		for level := range levels {
			if level%2 == 0 {
				value = append([]byte("A"), sized(value)...)
			} else {
				value = append([]byte("F"), sized(append([]byte("\x01a"), value...))...)
			}
		}
		return value
	}
	array := func(values string) []byte { return append([]byte("A"), sized([]byte(values))...) }
	for name, c := range map[string]struct {
		value  []byte
		isKept bool
	}{
		"every type":      {array("Vt1b1B1s12u12I1234i1234f1234D12345l12345678d12345678T12345678S\x00\x00\x00\x01Fx\x00\x00\x00\x00"), true},
		"32 levels":       {nested(32), true},
		"33 levels":       {nested(33), false},
		"8192 values":     {array(string(bytes.Repeat([]byte("V"), 8192))), true},
		"8193 values":     {array(string(bytes.Repeat([]byte("V"), 8193))), false},
		"an unknown type": {[]byte("?"), false},
		"a short value":   {[]byte("S\xff\xff\xff\xff"), false},
	} {
		start, body := []byte("\x00\x3c\x00\x00\x00\x00\x00\x00\x00\x00\x00\x04"), frameOf(3, []byte("body"))
		header := frameOf(contentHeader, slices.Concat(start, []byte("\xa0\x80\x04text"), sized(append([]byte("\x01h"), c.value...)), []byte("\x02id")))
		sent := slices.Concat(frameOf(8, nil), header, body)
		if !c.isKept {
			header = frameOf(contentHeader, append(start, 0, 0))
		}
		got, err := io.ReadAll(iotest.HalfReader(&headerFilter{source: bufio.NewReader(iotest.OneByteReader(bytes.NewReader(sent)))}))
		if err != nil || !bytes.Equal(got, slices.Concat(frameOf(8, nil), header, body)) {
			t.Errorf("%s: got %d of %d bytes, and the error %v", name, len(got), len(sent), err)
		}
	}
}
